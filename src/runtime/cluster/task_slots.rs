//! Limits the number of tasks that call other nodes.

use std::cell::Cell;
use std::rc::Rc;

/// Counts running tasks, to limit their number. A task holds a [`TaskSlot`] while it runs.
#[derive(Clone, Default)]
pub(super) struct TaskSlots(Rc<Cell<usize>>);

pub(super) struct TaskSlot(Rc<Cell<usize>>);

impl TaskSlots {
    pub fn take(&self, max: usize) -> Option<TaskSlot> {
        if self.0.get() >= max {
            return None;
        }
        self.0.set(self.0.get() + 1);
        Some(TaskSlot(Rc::clone(&self.0)))
    }
}

impl Drop for TaskSlot {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}
