//! The examples in a browser.

#[path = "../../../../cli/tests/commands/drills/chromium.rs"]
mod chromium;
#[path = "../../../../cli/tests/commands/drills/process.rs"]
mod process;
mod tag_browser;
