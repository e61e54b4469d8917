//! What only this store does.

mod calls;
mod clocks;
mod files;
mod groups;
mod sharing;
mod tasks;
mod utf16;
mod wake_ups;
