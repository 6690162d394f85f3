//! Puts off the program's wakers and destructors until a core's feeds are no longer borrowed, since they may use a
//! subscription.

use std::any::Any;
use std::cell::RefCell;
use std::task::Waker;

#[derive(Default)]
pub(super) struct DeferredWork {
    wakers: RefCell<Vec<Waker>>,
    discarded: RefCell<Vec<Box<dyn Any>>>,
}

impl DeferredWork {
    pub fn wake(&self, waker: Waker) {
        self.wakers.borrow_mut().push(waker);
    }

    pub fn discard(&self, value: impl Any) {
        self.discarded.borrow_mut().push(Box::new(value));
    }

    pub fn run(&self) {
        self.wakers.take().into_iter().for_each(Waker::wake);
        drop(self.discarded.take());
    }
}
