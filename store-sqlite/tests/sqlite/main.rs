//! What only this store does.

mod calls;
mod files;
mod groups;
mod sharing;
