use std::{future::pending, pin::pin, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream::FuturesUnordered};
use postrider_core::{Confirm, Message};
use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    method::Items,
    reply_publisher::{ReplyPublisher, unsendable},
};
use crate::{
    codec::Codec,
    consumer::catch_panic,
    error::HandlerError,
    message::headers,
    rpc::{control::count_header, wire},
};

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Sends one streamed reply, as far as the credit of its caller allows.
pub(super) struct StreamSender<'a> {
    pub(super) replies: &'a ReplyPublisher,
    pub(super) request: &'a Message,
    pub(super) codec: Codec,
    /// Receives the credit.
    pub(super) control_queue: &'a str,
    /// Differs between runs of the same request.
    pub(super) run: String,
    pub(super) credit: watch::Receiver<u64>,
    pub(super) cancellation: &'a CancellationToken,
}

#[derive(Debug)]
pub(super) enum StreamOutcome {
    /// All items were sent, or the caller is gone.
    Finished,
    /// The caller has received this error.
    Failed(HandlerError),
    Cancelled,
    TimedOut,
}

enum Interruption {
    Cancelled,
    CallerGone,
    Failed(HandlerError),
}

type Confirms = FuturesUnordered<Confirm>;

impl StreamSender<'_> {
    pub(super) async fn send(self, mut items: Items) -> StreamOutcome {
        let mut confirms = Confirms::new();
        let mut seq = 0;
        let ended = loop {
            match self.send_next(seq, &mut items, &mut confirms).await {
                Ok(true) => seq += 1,
                Ok(false) => break Ok(()),
                Err(interruption) => break Err(interruption),
            }
        };
        let (last, outcome) = match ended {
            Ok(()) => {
                let end = self.empty_frame().map(|end| end.with_header(headers::STREAM_END, true));
                (end, StreamOutcome::Finished)
            }
            Err(Interruption::Failed(error)) => (
                self.replies.encode(self.codec, self.request, Err(&error)),
                StreamOutcome::Failed(error),
            ),
            Err(Interruption::Cancelled) => return StreamOutcome::Cancelled,
            Err(Interruption::CallerGone) => return StreamOutcome::Finished,
        };
        if let Some(last) = last
            && self.send_frame(Some(seq), last, &mut confirms).await.is_ok()
        {
            while let Some(verdict) = confirms.next().await {
                if let Err(error) = verdict.into_result() {
                    self.replies.must_retry(&error);
                }
            }
        }
        outcome
    }

    /// Returns false after the last item.
    async fn send_next(
        &self,
        seq: u64,
        items: &mut Items,
        confirms: &mut Confirms,
    ) -> Result<bool, Interruption> {
        let next = self.keep_alive_until(catch_panic(items.try_next()), confirms).await?;
        let Some(item) = next.map_err(Interruption::Failed)? else { return Ok(false) };
        let mut credit = self.credit.clone();
        let has_credit = async { credit.wait_for(|granted| *granted > seq).await.is_ok() };
        if !self.keep_alive_until(has_credit, confirms).await? {
            // The request was delivered again, and its next run receives the credit.
            return Err(Interruption::CallerGone);
        }
        self.send_frame(Some(seq), item.into_message(), confirms).await.map(|()| true)
    }

    async fn keep_alive_until<T>(
        &self,
        future: impl Future<Output = T>,
        confirms: &mut Confirms,
    ) -> Result<T, Interruption> {
        let mut future = pin!(future);
        loop {
            tokio::select! {
                biased;
                () = self.cancellation.cancelled() => return Err(Interruption::Cancelled),
                reason = self.rejected_frame(confirms) => return Err(reason),
                output = &mut future => return Ok(output),
                () = sleep(KEEP_ALIVE_INTERVAL) => {}
            }
            if self.replies.is_caller_gone(self.request).await {
                return Err(Interruption::CallerGone);
            }
            if let Some(frame) = self.empty_frame() {
                self.send_frame(None, frame, confirms).await?;
            }
        }
    }

    /// Waits until the broker rejects a frame, because the caller is gone or an item is too large.
    async fn rejected_frame(&self, confirms: &mut Confirms) -> Interruption {
        while let Some(verdict) = confirms.next().await {
            let Err(error) = verdict.into_result() else { continue };
            if let Some(error) = unsendable(&error) {
                return Interruption::Failed(error);
            }
            if !self.replies.must_retry(&error) {
                return Interruption::CallerGone;
            }
        }
        pending().await
    }

    /// Returns a frame without an item, which callers without support for streams can decode.
    fn empty_frame(&self) -> Option<Message> {
        let body = wire::encode_success(self.codec, self.replies.limits, &()).ok()?;
        self.replies.encode(self.codec, self.request, Ok(&body))
    }

    async fn send_frame(
        &self,
        seq: Option<u64>,
        mut frame: Message,
        confirms: &mut Confirms,
    ) -> Result<(), Interruption> {
        frame.reply_to = Some(self.control_queue.to_owned().into());
        frame.headers.set(headers::STREAM_RUN, self.run.clone());
        if let Some(seq) = seq {
            frame.headers.set(headers::STREAM_SEQ, count_header(seq));
        }
        match self.replies.send(self.request, frame).await {
            Ok(confirm) => {
                confirms.extend(confirm);
                Ok(())
            }
            Err(error) => match unsendable(&error) {
                Some(error) => Err(Interruption::Failed(error)),
                None => {
                    self.replies.must_retry(&error);
                    Err(Interruption::CallerGone)
                }
            },
        }
    }
}
