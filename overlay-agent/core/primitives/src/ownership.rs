//! The proof that an object in a shared place belongs to the overlay.
//!
//! The overlay shares the kernel, the file system, Docker and Kubernetes with other software. Every
//! call that deletes or overwrites an object there takes an [`Owned`], and only the object's
//! [`Ownership`] check constructs one. The implementations of that trait therefore list all marks.

use std::ops::Deref;

/// A kind of object that both the overlay and other software can create.
pub trait Ownership {
    /// The facts that the check needs in addition to the object, such as a stored record or the
    /// cluster's ID.
    type Evidence<'a>;

    /// Whether the object carries the overlay's mark, or matches a record that the overlay stored
    /// when it created the object. The filter of a list request, a similar name and a parse error
    /// prove nothing. The check must also accept the objects of all released versions.
    fn is_ours(&self, evidence: Self::Evidence<'_>) -> bool;
}

/// An object that has passed its [`Ownership`] check.
///
/// The type has no `Deserialize` implementation and gives no mutable access, because either would
/// produce a proof without a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owned<T>(T);

impl<T: Ownership> Owned<T> {
    /// Returns the proof that `object` is ours. The error returns a foreign object unchanged.
    pub fn check(object: T, evidence: T::Evidence<'_>) -> Result<Self, T> {
        match object.is_ours(evidence) {
            true => Ok(Self(object)),
            false => Err(object),
        }
    }
}

impl<T> Owned<T> {
    /// Discards the proof.
    pub fn into_inner(self) -> T {
        self.0
    }
}

impl<T> Deref for Owned<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}
