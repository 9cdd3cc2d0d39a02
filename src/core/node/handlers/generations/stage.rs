//! The one function by which the state machines of this folder change their stages.

use std::any::type_name;
use std::mem::{discriminant, replace};

/// The stages of a state machine.
pub trait Stage: Sized {
    /// The table of the allowed steps.
    fn may_become(&self, next: &Self) -> bool;

    /// Changes the stage. Returns the stage that has ended.
    #[track_caller]
    fn enter(&mut self, next: Self) -> Self {
        debug_assert!(
            self.may_become(&next),
            "AllowedStep: {} goes from {:?} to {:?}",
            type_name::<Self>(),
            discriminant(self),
            discriminant(&next)
        );
        replace(self, next)
    }
}
