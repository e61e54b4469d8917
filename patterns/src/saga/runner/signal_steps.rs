//! Sends the signal of a step to another saga, and withdraws it. The key of the step is that of the signal.

use postrider_core::{ErrorKind, Result};

use super::{
    client::SagaClient,
    info::SagaStatus,
    mail::{Receipt, SignalLetter},
    start::Start,
};
use crate::{
    saga::Call,
    store::{Changes, Expected, kinds::SAGA_RECEIPT},
};

impl SagaClient {
    fn step_letter(&self, call: &Call, key: &str) -> Result<SignalLetter> {
        let to = call.addressee.as_ref().expect("the call is a signal");
        let start = to.start.as_ref().map(|input| Start::new(&to.function, &to.id, input));
        Ok(SignalLetter {
            function: Some(to.function.clone()),
            start: start.transpose()?.map(|it| (self.tenant.clone(), it.input)),
            starts_again: to.starts_again,
            key: Some(key.to_owned()),
            ..self.letter(&to.id, &call.method, &call.params)?
        })
    }

    pub(super) async fn send_step_signal(&self, call: &Call, key: &str) -> Result<()> {
        let letter = self.step_letter(call, key)?;
        self.deliver_signals(&letter.saga, Some(&letter)).await.map(drop)
    }

    /// Whether the saga of a signal has ended by undoing its steps, and so all that the signal has caused.
    pub(super) async fn is_addressee_undone(&self, call: &Call) -> Result<bool> {
        let to = call.addressee.as_ref().expect("the call is a signal");
        Ok(self.status(&to.id).await?.is_some_and(|it| it.status == SagaStatus::Compensated))
    }

    /// Returns whether the signal was stored. Otherwise its receipt makes the saga ignore it, if it still arrives.
    pub(super) async fn withdraw_step_signal(&self, call: &Call, key: &str) -> Result<bool> {
        let letter = self.step_letter(call, key)?;
        let Some(id) = self.status(&letter.saga).await?.and_then(|it| letter.receipt(&it)) else {
            return Ok(false);
        };
        let withdrawn = Receipt::withdrawn();
        let put = withdrawn.put(id, self.now());
        loop {
            if let Some(item) = self.store.item(SAGA_RECEIPT, &put.key).await? {
                return Ok(Some(item.data) != put.data);
            }
            match self.store.commit(Changes::new().item(put.clone().expect(Expected::Absent))).await
            {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => return committed.map(|()| false),
            }
        }
    }
}
