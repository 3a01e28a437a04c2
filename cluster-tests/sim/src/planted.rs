//! The planted fault of the code under test. Each thread has its own, so tests can run side by side.

use std::cell::Cell;

use quorate_types::{Fault, Faults};

thread_local! {
    static PLANTED: Cell<Option<Fault>> = const { Cell::new(None) };
}

/// Code with the fault that was last planted on the thread that runs it; without one at first.
pub struct Planted;

impl Planted {
    /// Plants a fault on this thread, in place of the last one.
    pub(super) fn set(fault: Option<Fault>) {
        PLANTED.set(fault);
    }
}

impl Faults for Planted {
    fn planted() -> Option<Fault> {
        PLANTED.get()
    }
}
