//! Draws the clients' requests. They use few subjects, schemas and IDs, so that they often collide.

use quorate_metadata::{SchemaChange, SchemaDeletion, Tenant};
use quorate_types::{
    CompatibilityLevel, NodeId, RegistryMode, SchemaGuid, SchemaId, SchemaKey, SchemaReference,
    SchemaVersion, SubjectName,
};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::environment::clock::us;
use crate::events::SimEvent;
use crate::schemas::gateway::{ImportedNames, REGISTRATION_ATTEMPTS};
use crate::schemas::model::SchemaInput;
use crate::world::World;

impl World {
    /// Schedules the next request, if the run has a schema registry.
    pub(crate) fn schedule_schema_turn(&mut self) {
        if self.schemas.is_some() && !self.is_converging {
            let wait = us(self.rng.random_range(0..3_000));
            self.schedule(wait, SimEvent::SchemaTurn);
        }
    }

    /// Sends a request to any node.
    pub(crate) fn schema_turn(&mut self) {
        self.schedule_schema_turn();

        let node = NodeId::new(self.rng.random_range(1..=self.plan.nodes));
        if self.process(node).is_some() {
            let wait = self.draw_delay();
            self.continue_request(node, wait, move |world| world.begin_request(node));
        }
    }

    fn begin_request(&mut self, node: NodeId) {
        let subject = self.draw_subject();
        match self.rng.random_range(0..20) {
            0..7 => {
                let input = self.draw_schema();
                self.register_schema(node, subject, input, REGISTRATION_ATTEMPTS);
            }
            7..13 => {
                let key = self.draw_schema_key();
                self.look_up_schema(node, key);
            }
            13..16 => self.begin_deletion(node, subject),
            16 => self.begin_import(node, subject),
            17 => {
                let level = CompatibilityLevel::ALL.choose(&mut self.rng).copied();
                let change = SchemaChange::SetLevel {
                    subject: self.rng.random_bool(0.6).then_some(subject),
                    level: if self.rng.random_bool(0.8) {
                        level
                    } else {
                        None
                    },
                    tenant: Tenant::Privileged,
                };
                self.change_schemas(node, change, |_| {});
            }
            _ => {
                // Most changes end a mode that blocks registrations.
                let mode = match self.rng.random_range(0..12) {
                    0 => RegistryMode::ALL.choose(&mut self.rng).copied(),
                    _ => None,
                };
                let subject = self.rng.random_bool(0.7).then_some(subject);
                let change = self.draw_mode_change(subject, mode);
                self.change_schemas(node, change, |_| {});
            }
        }
    }

    /// Soft-deletes a version or a subject, deletes it permanently, or does both in turn.
    fn begin_deletion(&mut self, node: NodeId, subject: SubjectName) {
        let version = self.draw_version(&subject);
        let version = self.rng.random_bool(0.8).then_some(version);
        let delete = |deletion| SchemaChange::Delete {
            subject: subject.clone(),
            version,
            deletion,
        };
        let soft = delete(SchemaDeletion::Soft);
        let permanent = delete(SchemaDeletion::Permanent);

        match self.rng.random_range(0..4) {
            0 => self.change_schemas(node, soft, |_| {}),
            1 => self.change_schemas(node, permanent, |_| {}),
            _ => self.change_schemas(node, soft, move |world| {
                world.change_schemas(node, permanent, |_| {});
            }),
        }
    }

    /// Sets a subject's mode, imports a version, and removes the mode.
    fn begin_import(&mut self, node: NodeId, subject: SubjectName) {
        let start = self.draw_mode_change(Some(subject.clone()), Some(RegistryMode::Import));
        let finish = self.draw_mode_change(Some(subject.clone()), None);
        let input = self.draw_schema();
        let guid = SchemaGuid::from_bytes([self.rng.random_range(0..3); 16]);
        let version = self.draw_version(&subject);
        let names = ImportedNames {
            id: SchemaId::new(self.rng.random_range(1..12)).expect("it is positive"),
            version: self.rng.random_bool(0.3).then_some(version),
            guid: self.rng.random_bool(0.3).then_some(guid),
            is_deleted: self.rng.random_bool(0.2),
        };

        self.change_schemas(node, start, move |world| {
            world.import_schema(node, subject, input, names, move |world| {
                world.change_schemas(node, finish, |_| {});
            });
        });
    }

    fn draw_mode_change(
        &mut self,
        subject: Option<SubjectName>,
        mode: Option<RegistryMode>,
    ) -> SchemaChange {
        SchemaChange::SetMode {
            subject,
            mode,
            is_forced: self.rng.random_bool(0.8),
            tenant: Tenant::Privileged,
        }
    }

    fn draw_subject(&mut self) -> SubjectName {
        let name = ["a", "a", "b", "c"][self.rng.random_range(0..4)];
        SubjectName::new(name).expect("the name is valid")
    }

    /// Draws one of a subject's versions, most often the latest, so that references and deletions race for it.
    fn draw_version(&mut self, subject: &SubjectName) -> SchemaVersion {
        let subject = self.quorum.latest().schemas().subjects().get(subject);
        let latest = subject.and_then(|subject| subject.versions.get_max());
        let latest = latest.map_or(1, |(number, _)| number.get());
        let number = self.rng.random_range(1..=latest * 2).min(latest);
        SchemaVersion::new(number).expect("it is positive")
    }

    fn draw_schema(&mut self) -> SchemaInput {
        let mut references = Vec::new();
        for name in ["x", "y"] {
            if self.rng.random_bool(0.2) {
                let subject = self.draw_subject();
                references.push(SchemaReference {
                    name: name.to_owned(),
                    version: self.draw_version(&subject),
                    subject,
                });
            }
        }
        SchemaInput {
            number: self.rng.random_range(0..6),
            references,
        }
    }

    /// Draws one of the IDs and GUIDs that were acknowledged last. Its schema may have been deleted since.
    fn draw_schema_key(&mut self) -> SchemaKey {
        let oracle = self.schemas.as_ref().expect("the run has a registry");
        let recent_keys = oracle.answers.rchunks(6).next().unwrap_or_default();
        let key = recent_keys.choose(&mut self.rng).copied();
        key.unwrap_or(SchemaKey::Id(SchemaId::MIN))
    }
}
