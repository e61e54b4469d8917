//! Checks the [chosen IDs](crate::saga::Step::id) of new children. With an ID that is in use, the commit of the parent would
//! conflict at each retry.

use std::collections::{BTreeMap, BTreeSet};

use postrider_core::{Error, ErrorKind, Result};

use super::instance::Instance;
use crate::{
    background::repeat_on_conflict,
    saga::{
        client::{SagaClient, Start},
        engine::Engine,
        format::{Payload, SagaInfo, StepId},
    },
};

/// The children with a chosen ID in the turns that are not stored yet.
pub(super) struct ChosenIds {
    /// Set if there are any children.
    parent: Option<SagaInfo>,
    children: Vec<Child>,
}

struct Child {
    step: StepId,
    id: String,
    payload: Payload,
    is_detached: bool,
}

impl ChosenIds {
    pub(super) fn of(saga: &Engine) -> Self {
        let children = saga.new_steps().filter_map(|(step, progress)| {
            let (payload, is_detached) =
                (progress.request.action.payload()?, progress.request.is_detached);
            Some(Child { step, id: payload.id.clone()?, payload: payload.clone(), is_detached })
        });
        let children: Vec<_> = children.collect();
        let parent = (!children.is_empty()).then(|| saga.info().clone());
        Self { parent, children }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.children.is_empty()
    }

    /// Returns the steps that must not create their child.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for an invalid ID, and if a detached child differs from the saga with its ID. Such a step cannot
    /// return an error.
    pub(super) async fn taken(&self, instance: &Instance) -> Result<BTreeSet<StepId>> {
        let client = SagaClient::new(&instance.store).on(&instance.transport);
        let client = SagaClient { keys: instance.keys.clone(), ..client };
        let (mut new, mut taken) = (BTreeMap::<&str, &Payload>::new(), BTreeSet::new());
        for Child { step, id, payload, is_detached } in &self.children {
            let start = Start::new(&payload.name, id, &payload.data)?;
            if let Some(parent) = self.parent.as_ref().filter(|_| !is_detached) {
                repeat_on_conflict(|| client.free_for_restart(id, &payload.name, parent.clone()))
                    .await?;
            }
            let is_same = match new.get(&**id) {
                Some(first) => Some(*first == payload),
                None if self.parent.iter().any(|parent| parent.id == *id) => Some(false),
                None => match client.is_started(&start, None).await {
                    Err(error)
                        if matches!(error.kind(), ErrorKind::Mismatch | ErrorKind::Unsupported) =>
                    {
                        Some(false)
                    }
                    started => started?.then_some(true),
                },
            };
            match is_same {
                None => drop(new.insert(id, payload)),
                Some(false) if *is_detached => {
                    let why =
                        "a saga with another function or input has the ID of a detached child";
                    return Err(
                        Error::new(ErrorKind::Invalid, "start", why).with_context("saga", id)
                    );
                }
                Some(_) => drop(taken.insert(*step)),
            }
        }
        Ok(taken)
    }
}
