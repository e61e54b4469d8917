//! [Replaceable](postrider_core::Queue::replaceable) queues, which do not depend on one node of a cluster.
//!
//! Since 4.2, RabbitMQ keeps the exclusive queues of an unreachable node until the node returns. Their names are locked,
//! their bindings cannot be removed, and every message that is routed to them is rejected. Therefore a locked queue is
//! declared under another name, and no queue is bound directly:
//!
//! ```text
//! source ──bindings──> inlet ──alternate exchange──> outlet ──> queue
//!                        └──anchor──> lease
//! ```
//!
//! - A client that reconnects deletes the *inlet*, and with it the bindings of its old queue.
//! - If the client does not return, the broker deletes the inlet: it is an auto-delete exchange, and its only binding is
//!   the *anchor*, which no message matches. The anchor leads to the *lease*, an empty quorum queue that expires when
//!   its consumer is gone.
//! - Until the connection has a lease, a first inlet is anchored at the queue. A second one then replaces it. The anchor is
//!   never moved: if RabbitMQ 4.3 deletes an exchange while it adds a binding from it, it keeps an entry without an exchange,
//!   and fails to list the exchanges of the broker from then on.
//! - The *outlet* exists because a binding from the inlet to the queue would keep the inlet.

pub(crate) mod lease;
pub(crate) mod lease_names;
pub(crate) mod names;
pub(crate) mod routes;
#[cfg(test)]
mod tests;
