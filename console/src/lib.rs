//! A web console to observe and repair services that use Postrider.
//!
//! The console needs only the broker and the store of the services. It listens on the loopback address, and every page
//! needs a token. `postrider console` serves it from the command line.
//!
//! # Example
//!
//! ```
//! use postrider_console::Console;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
//! let store = postrider::store("memory:").await?;
//! let console = Console::new()
//!     .transport(&transport)
//!     .store(&store)
//!     .bind(([127, 0, 0, 1], 0))
//!     .start()
//!     .await?;
//! println!("Open {}", console.link());
//! console.stop().await;
//! # Ok(())
//! # }
//! ```

#![cfg_attr(docsrs, feature(doc_cfg))]

mod access;
mod app;
mod assets;
mod audit;
mod backend;
mod base_path;
mod blocking;
mod change;
mod console;
mod format;
mod frame;
mod history;
mod layout;
mod listener;
mod location;
mod operator;
mod page;
mod pages;
mod questions;
mod selections;
mod sessions;
mod survey;
mod token;

pub use console::{Console, RunningConsole};
pub use operator::Operator;
