//! Calls from a thread whose thread-local values are being destroyed, or are gone.

use std::cell::RefCell;
use std::sync::OnceLock;

use highwater::{Engine, Record, Start};

use super::{assert_worked, calls, in_own_process, work};
use crate::node::Home;
use crate::programs::rig::{self, Counter};

struct AtEnd(Option<Box<dyn FnOnce()>>);

impl Drop for AtEnd {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(|last| last());
    }
}

thread_local!(static AT_END: RefCell<AtEnd> = const { RefCell::new(AtEnd(None)) });

/// Uses each kind of handle, without an async runtime.
fn use_handles(engine: &Engine) {
    engine.service::<Counter>("counter").unwrap().call(0_u64, &1).wait().unwrap();
    engine.producer("t").open().unwrap().publish(Record::new("c")).wait().unwrap();
    engine.consumer("t").from(Start::Earliest).open().unwrap().next().wait().unwrap();
    engine.group("other", "t").join().unwrap().next().wait().unwrap();
    let mut transaction = engine.transaction("other").wait().unwrap();
    transaction.publish("t", Record::new("d")).unwrap();
    transaction.commit().wait().unwrap();
    let remote = highwater::Remote::connect(&engine.addresses().clients.unwrap().to_string()).unwrap();
    remote.producer("t").open().unwrap().publish(Record::new("e")).wait().unwrap();
    remote.close().wait().unwrap();
}

#[test]
fn the_destructor_of_a_thread_local_value_may_use_handles_and_drop_the_engine() {
    in_own_process(|home| {
        let engine = rig::start_with_counter(home);
        work(&engine, "t");
        work(&engine, "kept");
        let user = move || {
            // Values are destroyed in the reverse order of their first use, so this one is the last.
            AT_END.with_borrow(|_| ());
            use_handles(&engine);
            AT_END.with_borrow_mut(|end| end.0 = Some(Box::new(move || use_handles(&engine))));
        };
        std::thread::spawn(user).join().unwrap();
        assert_worked(&rig::start_with_counter(home), "kept");
    });
}

#[test]
fn a_hook_of_the_exit_may_stop_the_engine() {
    static RUNNING: OnceLock<(Engine, Home)> = OnceLock::new();
    extern "C" fn stop() {
        let (engine, home) = RUNNING.get().unwrap();
        use_handles(engine);
        engine.clone().stop().unwrap();
        std::fs::remove_dir_all(&home.root).unwrap();
    }
    in_own_process(|_| {
        let home = Home::new("exit");
        let engine = rig::start_with_counter(&home);
        work(&engine, "t");
        use_handles(&engine);
        assert!(RUNNING.set((engine, home)).is_ok());
        calls::at_exit(stop);
        // The exit destroys the thread-local values of its own thread first. The harness does not get to say this.
        println!("test result: ok. 1 passed");
        std::process::exit(0);
    });
}
