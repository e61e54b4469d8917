//! Finds all unfinished descendants of sagas.
//!
//! Only a child names its parent: the journals of earlier runs are gone. An index leads from parents to their children.

use std::collections::{BTreeSet, HashMap};

use chrono::{DateTime, Utc};
use postrider_core::Result;

use super::SagaClient;
use crate::saga::format::{
    Action, FINISHED, PAGE, SagaInfo, UNFINISHED, id_parts,
    indexes::{below, is_derived},
    short_run,
};

/// The IDs of the ancestors.
pub(crate) type Roots<'a> = &'a BTreeSet<&'a str>;

pub(crate) struct Descendant {
    pub(crate) id: String,
    pub(crate) is_paused: bool,
}

#[derive(Clone)]
struct Node {
    /// The ID of the parent, and its run.
    parent: Option<(String, u32)>,
    run: u32,
    started_at: DateTime<Utc>,
    has_earlier_runs: bool,
}

/// The sagas that were read, by their IDs. `None` for one that does not exist.
type Nodes = HashMap<String, Option<Node>>;

impl Node {
    fn new(saga: SagaInfo) -> Self {
        Self {
            run: short_run(saga.run_id()),
            started_at: saga.started_at,
            has_earlier_runs: saga.earlier_runs > 0,
            parent: saga.parent.map(|step| (step.saga, short_run(step.run_id))),
        }
    }

    /// Stands for the deleted parent of `child`. Unless its ID was chosen, that names the next ancestor.
    fn deleted_parent(child: &Self) -> Option<Self> {
        let (id, run) = child.parent.as_ref()?;
        let (ancestor, ancestor_run) = id_parts(id)?;
        Some(Self {
            parent: Some((ancestor.to_owned(), ancestor_run)),
            run: *run,
            started_at: child.started_at,
            has_earlier_runs: false,
        })
    }

    /// Otherwise the child is left from another saga that has had this ID.
    fn has_started(&self, child: &Self, run: u32) -> bool {
        self.run == run || (self.has_earlier_runs && self.started_at <= child.started_at)
    }
}

impl SagaClient {
    /// If not, the search can be saved.
    pub(crate) async fn may_have_children(&self, saga_id: &str) -> Result<bool> {
        let Some(saga) = self.status(saga_id).await? else { return Ok(false) };
        let steps = self.progress_of(&saga).await?.steps;
        let has_child = steps.iter().any(|step| matches!(step.request.action, Action::Child(_)));
        Ok(has_child || saga.earlier_runs > 0)
    }

    /// Returns the unfinished descendants that are no roots themselves, each parent before its children.
    pub(crate) async fn descendants(&self, roots: Roots<'_>) -> Result<Vec<Descendant>> {
        let mut nodes = Nodes::new();
        let mut children = Vec::new();
        // A saga needs a search of its own if its ID does not lead to an ancestor.
        let mut origins: Vec<_> = roots.iter().map(|id| (*id).to_owned()).collect();
        while let Some(origin) = origins.pop() {
            for saga in self.indexed_below(&origin).await? {
                if nodes.contains_key(&saga.id) {
                    continue;
                }
                if !roots.contains(&*saga.id) {
                    origins.extend((!is_derived(&saga.id, &origin)).then(|| saga.id.clone()));
                    let child = Descendant { id: saga.id.clone(), is_paused: saga.is_paused() };
                    children.extend((!saga.status.is_final()).then_some(child));
                }
                nodes.insert(saga.id.clone(), Some(Node::new(saga)));
            }
        }
        children.sort_by(|a, b| a.id.cmp(&b.id));
        let mut found = Vec::new();
        for child in children {
            let depth = self.depth_below(&child.id, roots, &mut nodes).await?;
            found.extend(depth.map(|depth| (depth, child)));
        }
        found.sort_by_key(|(depth, _)| *depth);
        Ok(found.into_iter().map(|(_, child)| child).collect())
    }

    async fn indexed_below(&self, saga_id: &str) -> Result<Vec<SagaInfo>> {
        let mut sagas = Vec::new();
        for kind in [UNFINISHED, FINISHED] {
            let mut search = below(kind, saga_id).search(PAGE);
            loop {
                let page = self.store.search(&search).await?;
                sagas.extend(page.iter().map(|it| SagaInfo::describe(&it.item, kind == FINISHED)));
                if !search.advance(&page) {
                    break;
                }
            }
        }
        Ok(sagas)
    }

    /// Returns the number of generations between a saga and the nearest root above it.
    async fn depth_below(
        &self,
        id: &str,
        roots: Roots<'_>,
        nodes: &mut Nodes,
    ) -> Result<Option<usize>> {
        let mut next = nodes[id].clone();
        let mut depth = 0;
        // The limit ends a circle of reused IDs.
        while let Some(child) = next.filter(|_| depth <= nodes.len()) {
            let Some((parent_id, run)) = &child.parent else { break };
            if !nodes.contains_key(parent_id) {
                nodes.insert(parent_id.clone(), self.status(parent_id).await?.map(Node::new));
            }
            let parent = nodes[parent_id].clone().or_else(|| Node::deleted_parent(&child));
            next = parent.filter(|parent| parent.has_started(&child, *run));
            depth += 1;
            if next.is_some() && roots.contains(parent_id.as_str()) {
                return Ok(Some(depth));
            }
        }
        Ok(None)
    }
}
