//! The manual's own examples and generated pages.

mod guides;
mod readme;
mod recipes;
mod reference;
