//! Pairs of canary and control values.

use std::ops::{Index, IndexMut};

/// Either the canary or the control.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Side {
    Canary,
    Control,
}

/// One value for each release.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sides<T> {
    pub canary: T,
    pub control: T,
}

impl Side {
    pub const BOTH: [Side; 2] = [Side::Canary, Side::Control];

    pub(crate) fn other(self) -> Side {
        match self {
            Side::Canary => Side::Control,
            Side::Control => Side::Canary,
        }
    }
}

impl<T> Sides<T> {
    pub(crate) fn new(canary: T, control: T) -> Self {
        Self { canary, control }
    }

    pub(crate) fn from_fn(mut value: impl FnMut(Side) -> T) -> Self {
        Self::new(value(Side::Canary), value(Side::Control))
    }

    pub(crate) fn map<U>(self, mut convert: impl FnMut(T) -> U) -> Sides<U> {
        Sides::new(convert(self.canary), convert(self.control))
    }

    pub(crate) fn as_ref(&self) -> Sides<&T> {
        Sides::new(&self.canary, &self.control)
    }
}

impl<T> Sides<Option<T>> {
    /// Returns both values, or `None` if either is missing.
    pub(crate) fn both(self) -> Option<Sides<T>> {
        Some(Sides::new(self.canary?, self.control?))
    }
}

impl<T> Index<Side> for Sides<T> {
    type Output = T;

    fn index(&self, side: Side) -> &T {
        match side {
            Side::Canary => &self.canary,
            Side::Control => &self.control,
        }
    }
}

impl<T> IndexMut<Side> for Sides<T> {
    fn index_mut(&mut self, side: Side) -> &mut T {
        match side {
            Side::Canary => &mut self.canary,
            Side::Control => &mut self.control,
        }
    }
}
