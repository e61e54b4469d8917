//! Checks of the sources and the manual.

mod architecture;
mod docs;
