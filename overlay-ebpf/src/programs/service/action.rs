//! The result of translating a frame for a service.

use crate::programs::TC_DROP;

/// What the caller does with a frame next: either a TC verdict that ends its processing, or one of
/// the negative constants.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Action(pub i32);

impl Action {
    /// Forward the frame to its current destination MAC, with the usual checks.
    pub const CONTINUE: Self = Self(-1);
    /// The fast path has left the frame unchanged. The slow path must translate it.
    pub const SLOW_PATH: Self = Self(-2);
    /// The fast path has found no connection for the frame in `connections`, and the frame cannot
    /// open one.
    pub const NO_CONNECTION: Self = Self(-3);
    pub const DROP: Self = Self(TC_DROP);

    /// Whether the frame needs no further translation.
    #[inline(always)]
    pub const fn is_final(self) -> bool {
        self.0 >= Self::CONTINUE.0
    }
}
