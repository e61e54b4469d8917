mod file;
mod incoming;
mod offers;
mod sender_clocks;
mod server;
mod session;
mod temporary_files;

pub use file::Saved;
pub use incoming::Incoming;
pub use server::StreamReceiver;
