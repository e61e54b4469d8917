//! Sends the signal of a step to another saga, and withdraws it. The key of the step is that of the signal.

use postrider_core::Result;

use super::{SagaClient, start::Start};
use crate::{
    background::repeat_on_conflict,
    saga::format::{Call, Receipt, SagaStatus, SignalMessage},
    store::{Changes, Expected, kinds::SAGA_RECEIPT},
};

impl SagaClient {
    fn step_message(&self, call: &Call, key: &str) -> Result<SignalMessage> {
        let to = call.addressee.as_ref().expect("the call is a signal");
        let start = to.start.as_ref().map(|input| Start::new(&to.function, &to.id, input));
        Ok(SignalMessage {
            function: Some(to.function.clone()),
            start: start.transpose()?.map(|it| (self.tenant.clone(), it.input)),
            starts_again: to.starts_again,
            key: Some(key.to_owned()),
            ..self.message(&to.id, &call.method, &call.params)?
        })
    }

    pub(crate) async fn send_step_signal(&self, call: &Call, key: &str) -> Result<()> {
        let message = self.step_message(call, key)?;
        self.deliver_signals(&message.saga, Some(&message)).await.map(drop)
    }

    /// Whether the saga of a signal has ended by undoing its steps, and so all that the signal has caused.
    pub(crate) async fn is_addressee_undone(&self, call: &Call) -> Result<bool> {
        let to = call.addressee.as_ref().expect("the call is a signal");
        Ok(self.status(&to.id).await?.is_some_and(|it| it.status == SagaStatus::Compensated))
    }

    /// Returns whether the signal was stored. Otherwise its receipt makes the saga ignore it, if it still arrives.
    pub(crate) async fn withdraw_step_signal(&self, call: &Call, key: &str) -> Result<bool> {
        let message = self.step_message(call, key)?;
        let Some(id) = self.status(&message.saga).await?.and_then(|it| message.receipt(&it)) else {
            return Ok(false);
        };
        let withdrawn = Receipt::withdrawn();
        let put = withdrawn.put(id, self.now());
        repeat_on_conflict(|| async {
            if let Some(item) = self.store.item(SAGA_RECEIPT, &put.key).await? {
                return Ok(Some(item.data) != put.data);
            }
            let changes = Changes::new().item(put.clone().expect(Expected::Absent));
            self.store.commit(changes).await.map(|()| false)
        })
        .await
    }
}
