//! Work that waits for a result.

use std::any::Any;

type Work<T> = Box<dyn FnOnce(&mut dyn Any, T)>;

/// The work that follows a result. It hides the type of the world, so that the parts of the world can store it without
/// depending on the whole.
pub(crate) struct Continuation<T>(Work<T>);

impl<T> Continuation<T> {
    pub(crate) fn new<W: Any>(work: impl FnOnce(&mut W, T) + 'static) -> Self {
        Self(Box::new(|world, result| {
            let world = world.downcast_mut().expect("there is one type of world");
            work(world, result);
        }))
    }

    pub(crate) fn run(self, world: &mut dyn Any, result: T) {
        (self.0)(world, result);
    }
}
