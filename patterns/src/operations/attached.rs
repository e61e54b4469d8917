//! Counts and repairs what sagas have started: their children, the children of those, and their tasks.

use std::ops::Add;

use postrider_core::{ErrorKind, Result};

use super::SagaRepair;
use crate::saga::SagaClient;

/// The work that sagas have started, and that goes on while they are paused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Attached {
    /// The unfinished children and their descendants, including detached ones, unless they are paused.
    pub children: u64,
    /// The unfinished tasks of the sagas and of those descendants. Only a pause of their workers stops them.
    pub tasks: u64,
}

impl Add for Attached {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { children: self.children + other.children, tasks: self.tasks + other.tasks }
    }
}

/// Selects the children that the caller handles itself, with their descendants.
pub(super) type Except<'a> = &'a (dyn Fn(&str) -> bool + Sync);

impl SagaClient {
    /// Counts the children and tasks that the current run of a saga has started, and that go on. Cancellation safe.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn attached(&self, saga_id: &str) -> Result<Attached> {
        self.attached_except(saga_id, &|_| false).await
    }

    pub(super) async fn attached_except(
        &self,
        saga_id: &str,
        except: Except<'_>,
    ) -> Result<Attached> {
        let mut attached = Attached::default();
        let mut sagas: Vec<_> = self.status(saga_id).await?.into_iter().collect();
        while let Some(saga) = sagas.pop() {
            let mut children = self.unfinished_children(&saga, usize::MAX).await?;
            children.retain(|child| !except(&child.id));
            attached.children += children.iter().filter(|child| !child.is_paused()).count() as u64;
            attached.tasks += self.count_unfinished_tasks(&saga).await?;
            sagas.extend(children);
        }
        Ok(attached)
    }

    /// Pauses, resumes or cancels the unfinished children of a saga and their descendants, including detached ones. Call it after
    /// you have done the same to the saga. Returns how many it has changed. Other repairs change none. Not cancellation safe.
    ///
    /// A child that refuses the repair stays as it is, such as one that has passed its pivot and so cannot be cancelled.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn repair_children(&self, saga_id: &str, repair: &SagaRepair) -> Result<u64> {
        self.repair_children_except(saga_id, repair, &|_| false).await
    }

    pub(super) async fn repair_children_except(
        &self,
        saga_id: &str,
        repair: &SagaRepair,
        except: Except<'_>,
    ) -> Result<u64> {
        let mut changed = 0;
        let mut parents = vec![saga_id.to_owned()];
        // A paused saga starts no child, so none is missed if each parent comes first.
        while let Some(id) = parents.pop() {
            let Some(parent) = self.status(&id).await? else { continue };
            let children = self.unfinished_children(&parent, usize::MAX).await?;
            for child in children.into_iter().filter(|child| !except(&child.id)) {
                let repaired = match repair {
                    SagaRepair::Pause => self.pause(&child.id).await,
                    SagaRepair::Resume => self.resume(&child.id).await,
                    SagaRepair::Cancel(reason) => self.cancel(&child.id, reason).await,
                    _ => return Ok(0),
                };
                match repaired {
                    Err(error)
                        if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::NotFound) => {}
                    repaired => changed += repaired.map(|()| 1)?,
                }
                parents.push(child.id);
            }
        }
        Ok(changed)
    }
}
