//! Lets the handles, which are `Send` and `Sync`, refer to the state of a run, which stays on one thread.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::rc::Rc;

thread_local! {
    /// It has no destructor, because its values use it as they are dropped.
    static VALUES: ManuallyDrop<RefCell<BTreeMap<u64, Rc<dyn Any>>>> = ManuallyDrop::default();
    static LAST: Cell<u64> = const { Cell::new(0) };
}

/// An `Rc` that may only be used on the thread that made it.
pub struct Local<T>(u64, PhantomData<fn() -> T>);

impl<T: 'static> Local<T> {
    pub fn new(value: &Rc<T>) -> Self {
        let key = LAST.replace(LAST.get() + 1);
        VALUES.with(|values| values.borrow_mut().insert(key, Rc::clone(value) as _));
        Self(key, PhantomData)
    }

    pub fn get(&self) -> Rc<T> {
        let value = VALUES.with(|values| Rc::clone(&values.borrow()[&self.0]));
        value.downcast().expect("it was stored with this type")
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        drop(VALUES.with(|values| values.borrow_mut().remove(&self.0)));
    }
}
