//! The steps that `src/gateway/src/schemas` takes for each request. Other events can happen wherever the gateway waits.

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{
    Command, Freshness, ImportedVersion, MetadataImage, Outcome, SchemaChange, SchemaLookup,
    SchemaRefusal, Schemas, StoredSchema, Tenant, VersionScope,
};
use quorate_types::{
    ErrorCode, Fingerprint, NodeId, SchemaGuid, SchemaId, SchemaKey, SchemaVersion, SubjectName,
};
use rand::RngExt;

use crate::cluster::node::ProposalPurpose;
use crate::environment::clock::ms;
use crate::environment::network::Traffic;
use crate::events::SimEvent;
use crate::invariants::AppliedEntry;
use crate::queues::continuation::Continuation;
use crate::schemas::model::{SchemaInput, can_read, describe_check};
use crate::schemas::oracle::SchemaOracle;
use crate::trace::note;
use crate::world::World;

/// How often a registration starts over after concurrent changes, including its first attempt (SR-2).
pub(super) const REGISTRATION_ATTEMPTS: u32 = 3;
/// How long a node waits for the quorum to confirm its image.
const CONFIRMATION_TIMEOUT: Duration = ms(20);

/// The names that another registry has given to a schema (SR-15).
pub(super) struct ImportedNames {
    pub(super) id: SchemaId,
    pub(super) version: Option<SchemaVersion>,
    pub(super) guid: Option<SchemaGuid>,
    pub(super) is_deleted: bool,
}

/// How a proposed change has ended, as far as its node knows.
enum ChangeResult {
    Applied(Outcome),
    /// The subject or a reference has changed during the check.
    Outdated,
    /// It was refused for another reason, or its outcome is unknown.
    Failed,
}

impl World {
    /// Runs `work` after `wait`, unless the node's process has ended by then.
    pub(super) fn continue_request(
        &mut self,
        node: NodeId,
        wait: Duration,
        work: impl FnOnce(&mut Self) + 'static,
    ) {
        let event = SimEvent::SchemaRequest {
            node,
            process_id: self.process_id(node),
            work: Continuation::new(|world, ()| work(world)),
        };
        self.schedule(wait, event);
    }

    fn local_schemas(&self, node: NodeId) -> Schemas {
        let process = self.process(node).expect("a request ends with its process");
        self.quorum.images[process.image].schemas().clone()
    }

    /// Continues with the current registry, or with the node's own if the quorum does not respond in time (R18).
    fn with_newest_schemas(
        &mut self,
        node: NodeId,
        then: impl FnOnce(&mut Self, Schemas, Freshness) + 'static,
    ) {
        let is_reachable = self.quorum.election.leader.is_some_and(|leader| {
            self.network
                .can_connect(node, leader, Traffic::Control, self.now)
        });
        let wait = self.quorum_wait() + self.draw_delay();
        let index = (is_reachable && wait < CONFIRMATION_TIMEOUT).then(|| self.quorum.index());
        let deadline = self.now + CONFIRMATION_TIMEOUT;
        self.continue_request(node, wait.min(CONFIRMATION_TIMEOUT), move |world| {
            world.await_schemas(node, index, deadline, then);
        });
    }

    /// Waits until the node has the image at `index`, which is `None` if the quorum has not responded.
    fn await_schemas(
        &mut self,
        node: NodeId,
        index: Option<usize>,
        deadline: Duration,
        then: impl FnOnce(&mut Self, Schemas, Freshness) + 'static,
    ) {
        let applied = self.process(node).map_or(0, |process| process.image);
        let freshness = match index {
            Some(index) if applied >= index => Freshness::Confirmed,
            Some(_) if self.now < deadline => {
                return self.continue_request(node, ms(1), move |world| {
                    world.await_schemas(node, index, deadline, then);
                });
            }
            _ => Freshness::Unconfirmed,
        };
        let schemas = self.local_schemas(node);
        then(self, schemas, freshness);
    }

    /// Previews a change, proposes it, and asks a newer image for the reason of a refusal.
    fn propose_schema_change(
        &mut self,
        node: NodeId,
        change: SchemaChange,
        then: impl FnOnce(&mut Self, ChangeResult) + 'static,
    ) {
        match self.local_schemas(node).preview(&change) {
            Ok(_) => {}
            Err(SchemaRefusal::Outdated) => return then(self, ChangeResult::Outdated),
            Err(_) => return then(self, ChangeResult::Failed),
        }

        let command = Command::AlterSchemas(Box::new(change.clone()));
        let on_outcome = move |world: &mut Self, outcome| match outcome {
            Some(Outcome::Refused(refusal)) if refusal.code == ErrorCode::InvalidRequest => {
                world.with_newest_schemas(node, move |world, schemas, freshness| {
                    let result = match (freshness, schemas.preview(&change)) {
                        (Freshness::Confirmed, Ok(_) | Err(SchemaRefusal::Outdated)) => {
                            ChangeResult::Outdated
                        }
                        _ => ChangeResult::Failed,
                    };
                    then(world, result);
                });
            }
            Some(Outcome::Refused(_)) | None => then(world, ChangeResult::Failed),
            Some(outcome) => then(world, ChangeResult::Applied(outcome)),
        };
        let purpose = ProposalPurpose::Continue(Continuation::new(on_outcome));
        self.propose(node, purpose, None, command);
    }

    /// Deletes versions, or sets a level or a mode. Continues with `then` whatever the result is.
    pub(super) fn change_schemas(
        &mut self,
        node: NodeId,
        change: SchemaChange,
        then: impl FnOnce(&mut Self) + 'static,
    ) {
        self.with_newest_schemas(node, move |world, _, freshness| match freshness {
            Freshness::Confirmed => {
                world.propose_schema_change(node, change, |world, _| then(world));
            }
            Freshness::Unconfirmed => then(world),
        });
    }

    /// Adds a schema to a subject, unless a live version has it already (SR-2).
    pub(super) fn register_schema(
        &mut self,
        node: NodeId,
        subject: SubjectName,
        input: SchemaInput,
        attempts: u32,
    ) {
        self.with_newest_schemas(node, move |world, schemas, freshness| {
            let Some(mut schema) = input.resolve(&schemas) else {
                return;
            };
            let fingerprint = schema.content.fingerprint;
            if let Some((_, version)) =
                schemas.find_version(&subject, fingerprint, VersionScope::Live)
            {
                return world.acknowledge_schema(node, schemas.schema_of(version), fingerprint);
            }
            if schemas.check_registration_mode(&subject).is_err()
                || freshness == Freshness::Unconfirmed
            {
                return;
            }

            let baseline = schemas.baseline(&subject);
            let level = baseline.level;
            let is_compatible = |earlier: &Arc<StoredSchema>| {
                (!level.is_backward() || can_read(&schema.content, &earlier.content))
                    && (!level.is_forward() || can_read(&earlier.content, &schema.content))
            };
            let versions = baseline.versions.iter();
            if !versions.clone().all(|(_, earlier)| is_compatible(earlier)) {
                world.counts.schemas.incompatible += 1;
                return;
            }

            let versions = versions.map(|(number, earlier)| (*number, &earlier.content));
            schema.content.metadata = Some(describe_check(level, versions).into());
            let change = SchemaChange::Register {
                subject: subject.clone(),
                schema,
                revision: baseline.revision,
                level,
                tenant: Tenant::Privileged,
            };
            let on_result = move |world: &mut Self, result| match result {
                ChangeResult::Applied(outcome) => {
                    world.acknowledge_outcome(node, subject, outcome, fingerprint);
                }
                ChangeResult::Outdated if attempts > 1 => {
                    world.counts.schemas.conflicts += 1;
                    world.register_schema(node, subject, input, attempts - 1);
                }
                ChangeResult::Outdated | ChangeResult::Failed => {}
            };
            let check_time = world.draw_delay();
            world.continue_request(node, check_time, move |world| {
                world.propose_schema_change(node, change, on_result);
            });
        });
    }

    /// Stores a version with the names that another registry has given to it. Continues with `then` whatever the result is.
    pub(super) fn import_schema(
        &mut self,
        node: NodeId,
        subject: SubjectName,
        input: SchemaInput,
        names: ImportedNames,
        then: impl FnOnce(&mut Self) + 'static,
    ) {
        self.with_newest_schemas(node, move |world, schemas, freshness| {
            let (Some(schema), Freshness::Confirmed) = (input.resolve(&schemas), freshness) else {
                return then(world);
            };

            let last = schemas
                .version(&subject, None, VersionScope::All)
                .map_or(0, |(number, _)| number.get());
            let version = names
                .version
                .or(schemas.versions_with(&subject, names.id).last())
                .or(SchemaVersion::new(last + 1));
            let fingerprint = schema.content.fingerprint;
            let change = SchemaChange::Import(ImportedVersion {
                subject: subject.clone(),
                version: version.expect("a run has few versions"),
                id: names.id,
                guid: names.guid,
                schema,
                is_deleted: names.is_deleted,
                tenant: Tenant::Privileged,
            });
            world.propose_schema_change(node, change, move |world, result| {
                if let ChangeResult::Applied(outcome) = result {
                    world.acknowledge_outcome(node, subject, outcome, fingerprint);
                }
                then(world);
            });
        });
    }

    /// Acknowledges a registration or an import if the node's image shows it.
    fn acknowledge_outcome(
        &mut self,
        node: NodeId,
        subject: SubjectName,
        outcome: Outcome,
        fingerprint: Fingerprint,
    ) {
        self.with_newest_schemas(node, move |world, schemas, _| {
            if let Outcome::Schema { id, version } = outcome
                && let Ok((_, entry)) = schemas.version(&subject, Some(version), VersionScope::All)
                && entry.id == id
            {
                world.acknowledge_schema(node, schemas.schema_of(entry), fingerprint);
            }
        });
    }

    /// Tells a client that the schema with this fingerprint is `schema`.
    fn acknowledge_schema(
        &mut self,
        node: NodeId,
        schema: &StoredSchema,
        fingerprint: Fingerprint,
    ) {
        note!(self, None, "node {node} acknowledges schema {}", schema.id);
        let now = self.now;
        self.check_schemas(|oracle| oracle.on_acknowledgment(schema, fingerprint, now));
    }

    /// Looks up an ID or a GUID, and asks the quorum only if the node's image lacks it (SR-13).
    pub(super) fn look_up_schema(&mut self, node: NodeId, key: SchemaKey) {
        let started_at = self.now;
        let answer = move |world: &mut Self, schemas: Schemas, freshness| {
            let lookup = schemas.look_up(key, freshness);
            note!(world, None, "node {node} looks up schema {key}: {lookup:?}");
            let counts = &mut world.counts.schemas;
            counts.missing_schemas += u64::from(lookup == SchemaLookup::Missing);
            counts.unconfirmed_lookups += u64::from(lookup == SchemaLookup::Unconfirmed);
            world.check_schemas(|oracle| oracle.check_lookup(key, lookup, started_at));
        };

        let schemas = self.local_schemas(node);
        if schemas.look_up(key, Freshness::Unconfirmed) == SchemaLookup::Unconfirmed {
            self.with_newest_schemas(node, answer);
        } else {
            answer(self, schemas, Freshness::Unconfirmed);
        }
    }

    fn check_schemas(&mut self, check: impl FnOnce(&mut SchemaOracle) -> Result<(), String>) {
        if let Some(oracle) = &mut self.schemas
            && let Err(reason) = check(oracle)
        {
            self.report_violation(None, reason);
        }
    }

    /// Checks an entry of the metadata log, and sometimes that a snapshot restores the registry with its indexes (SR-1).
    pub(crate) fn check_schema_entry(&mut self, entry: &AppliedEntry<'_>) {
        let Some(oracle) = &mut self.schemas else {
            return;
        };
        if let Err(reason) = oracle.check_entry(entry, &mut self.counts.schemas) {
            self.report_violation(None, reason);
        }

        if self.rng.random_bool(0.02) {
            let image = MetadataImage::decode(&entry.after.encode()).expect("it was just encoded");
            if image.schemas() != entry.after.schemas() {
                self.report_violation(None, "SR-1: a snapshot changes the registry".to_owned());
            }
        }
    }
}
