//! Registration, deletion, imports and limits.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use quorate_auth::{Principal, Tenant};
use quorate_types::{
    CompatibilityLevel, Fingerprint, RaftIndex, RegistryMode, SchemaId, SchemaKey, SchemaReference,
    SchemaType, SchemaVersion, SubjectName, Timestamp,
};
use xxhash_rust::xxh3::xxh3_128;

use crate::apply::PendingImage;
use crate::{
    Command, Freshness, ImportedVersion, MAX_SCHEMA_BYTES, MetadataImage, NewSchema, Outcome,
    SchemaChange, SchemaContent, SchemaDeletion, SchemaLookup, SchemaRefusal, Schemas,
    VersionScope,
};

pub(crate) fn subject(name: &str) -> SubjectName {
    SubjectName::new(name).unwrap()
}

fn version(number: u32) -> SchemaVersion {
    SchemaVersion::new(number).unwrap()
}

fn id(number: u32) -> SchemaId {
    SchemaId::new(number).unwrap()
}

/// A schema that refers to version 1 of each of these subjects.
pub(crate) fn new_schema(schemas: &Schemas, text: &str, subjects: &[&str]) -> NewSchema {
    let references: Vec<_> = subjects
        .iter()
        .map(|name| SchemaReference {
            name: (*name).to_owned(),
            subject: subject(name),
            version: version(1),
        })
        .collect();
    let targets = references
        .iter()
        .flat_map(|reference| schemas.resolve(reference, VersionScope::All));
    let hash = xxh3_128(text.as_bytes()).to_be_bytes();

    NewSchema {
        referenced: targets.map(|schema| schema.content.fingerprint).collect(),
        content: SchemaContent {
            schema_type: SchemaType::Avro,
            text: text.into(),
            references,
            metadata: None,
            fingerprint: Fingerprint(std::array::from_fn(|index| hash[index % 16])),
            is_opaque: false,
        },
    }
}

pub(crate) fn register_as(
    schemas: &Schemas,
    name: &str,
    schema: NewSchema,
    tenant: Tenant,
) -> SchemaChange {
    let baseline = schemas.baseline(&subject(name));
    SchemaChange::Register {
        subject: subject(name),
        schema,
        revision: baseline.revision,
        level: baseline.level,
        tenant,
    }
}

pub(crate) fn import(name: &str, number: u32, schema_id: u32, schema: NewSchema) -> SchemaChange {
    SchemaChange::Import(ImportedVersion {
        subject: subject(name),
        version: version(number),
        id: id(schema_id),
        guid: None,
        schema,
        is_deleted: false,
        tenant: Tenant::Privileged,
    })
}

pub(crate) fn delete(name: &str, number: Option<u32>, deletion: SchemaDeletion) -> SchemaChange {
    SchemaChange::Delete {
        subject: subject(name),
        version: number.map(version),
        deletion,
    }
}

pub(crate) fn set_level(name: Option<&str>, level: CompatibilityLevel) -> SchemaChange {
    SchemaChange::SetLevel {
        subject: name.map(subject),
        level: Some(level),
        tenant: Tenant::Privileged,
    }
}

pub(crate) fn set_mode(mode: RegistryMode) -> SchemaChange {
    SchemaChange::SetMode {
        subject: None,
        mode: Some(mode),
        is_forced: false,
        tenant: Tenant::Privileged,
    }
}

pub(crate) fn force_import() -> SchemaChange {
    SchemaChange::SetMode {
        subject: None,
        mode: Some(RegistryMode::Import),
        is_forced: true,
        tenant: Tenant::Privileged,
    }
}

#[derive(Default)]
struct Registry(MetadataImage);

impl Registry {
    fn schemas(&self) -> &Schemas {
        self.0.schemas()
    }

    /// Applies a change, and checks that a preview and a snapshot agree with it.
    fn run(&mut self, change: SchemaChange) -> Result<Outcome, SchemaRefusal> {
        let before = self.schemas().clone();
        let preview = before.preview(&change);
        self.0.applied.index = RaftIndex::new(self.0.applied.index.get() + 1);
        let at = self.0.applied;
        let outcome = PendingImage::new(&mut self.0, at, Timestamp::default())
            .run(&Command::AlterSchemas(Box::new(change)));

        match &preview {
            Ok(expected) => assert_eq!(outcome, *expected),
            Err(_) => assert!(matches!(outcome, Outcome::Refused(_)) && before == *self.schemas()),
        }
        if self.schemas().used_bytes() < 100_000 {
            assert_eq!(MetadataImage::decode(&self.0.encode()).unwrap(), self.0);
        }
        preview
    }

    fn registration(&self, name: &str, text: &str, references: &[&str]) -> SchemaChange {
        let schema = new_schema(self.schemas(), text, references);
        register_as(self.schemas(), name, schema, Tenant::Privileged)
    }

    /// Returns the ID and the version.
    fn register(&mut self, name: &str, text: &str, references: &[&str]) -> (u32, u32) {
        match self.run(self.registration(name, text, references)) {
            Ok(Outcome::Schema { id, version }) => (id.get(), version.get()),
            other => panic!("{other:?}"),
        }
    }

    fn refusal(&mut self, change: SchemaChange) -> u32 {
        self.run(change).unwrap_err().code()
    }

    fn remove(&mut self, name: &str) {
        self.run(delete(name, None, SchemaDeletion::Soft)).unwrap();
        self.run(delete(name, None, SchemaDeletion::Permanent))
            .unwrap();
    }
}

#[test]
fn equal_schemas_share_an_id_and_a_repeated_registration_changes_nothing() {
    let mut registry = Registry::default();
    assert_eq!(registry.register("a", "x", &[]), (1, 1));
    assert_eq!(registry.register("a", "y", &[]), (2, 2));
    assert_eq!(registry.register("b", "y", &[]), (2, 1));

    let before = registry.schemas().clone();
    assert_eq!(registry.register("a", "x", &[]), (1, 1));
    assert_eq!(*registry.schemas(), before);
}

#[test]
fn a_registration_is_refused_if_its_subject_level_or_reference_has_changed() {
    let mut registry = Registry::default();
    let late = registry.registration("a", "y", &[]);
    registry.register("a", "x", &[]);
    assert_eq!(registry.run(late), Err(SchemaRefusal::Outdated));

    let late = registry.registration("a", "y", &[]);
    registry
        .run(set_level(None, CompatibilityLevel::Full))
        .unwrap();
    assert_eq!(registry.run(late), Err(SchemaRefusal::Outdated));

    let late = registry.registration("b", "z", &["a"]);
    registry.remove("a");
    assert_eq!(registry.refusal(late.clone()), 42201);
    registry.register("a", "other", &[]);
    assert_eq!(registry.run(late), Err(SchemaRefusal::Outdated));
}

#[test]
fn the_baseline_has_the_live_versions_that_the_level_covers() {
    let mut registry = Registry::default();
    for text in ["x", "y", "z"] {
        registry.register("a", text, &[]);
    }
    registry
        .run(delete("a", Some(3), SchemaDeletion::Soft))
        .unwrap();

    for (level, expected) in [
        (CompatibilityLevel::None, &[][..]),
        (CompatibilityLevel::Forward, &[2]),
        (CompatibilityLevel::FullTransitive, &[2, 1]),
    ] {
        registry.run(set_level(Some("a"), level)).unwrap();
        let baseline = registry.schemas().baseline(&subject("a"));
        let numbers: Vec<_> = baseline
            .versions
            .iter()
            .map(|(number, _)| number.get())
            .collect();
        assert_eq!(numbers, expected, "{level}");
    }
}

#[test]
fn deletion_has_two_steps_and_never_frees_an_id() {
    use SchemaDeletion::{Permanent, Soft};

    let mut registry = Registry::default();
    registry.register("a", "x", &[]);
    registry
        .run(set_level(Some("a"), CompatibilityLevel::None))
        .unwrap();
    assert_eq!(registry.refusal(delete("b", None, Soft)), 40401);
    assert_eq!(registry.refusal(delete("a", Some(2), Soft)), 40402);
    assert_eq!(registry.refusal(delete("a", None, Permanent)), 40405);
    assert_eq!(registry.refusal(delete("a", Some(1), Permanent)), 40407);

    registry.run(delete("a", Some(1), Soft)).unwrap();
    assert_eq!(registry.refusal(delete("a", None, Soft)), 40404);
    assert_eq!(registry.refusal(delete("a", Some(1), Soft)), 40406);
    assert_eq!(
        registry.schemas().level(Some(&subject("a"))),
        CompatibilityLevel::Backward
    );
    assert_eq!(registry.register("a", "x", &[]), (1, 2));

    registry.remove("a");
    let key = SchemaKey::Id(id(1));
    assert_eq!(
        registry.schemas().look_up(key, Freshness::Confirmed),
        SchemaLookup::Missing
    );
    assert_eq!(
        registry.schemas().look_up(key, Freshness::Unconfirmed),
        SchemaLookup::Unconfirmed
    );
    assert_eq!(registry.schemas().used_bytes(), 0);
    assert_eq!(registry.register("a", "x", &[]), (2, 1));
}

#[test]
fn a_version_stays_while_another_refers_to_it() {
    use SchemaDeletion::{Permanent, Soft};

    let mut registry = Registry::default();
    registry.register("a", "x", &[]);
    registry.register("a", "uses its own subject", &["a"]);
    registry.register("b", "y", &["a"]);
    assert_eq!(registry.refusal(delete("a", None, Soft)), 42206);

    registry.run(delete("b", None, Soft)).unwrap();
    registry.run(delete("a", None, Soft)).unwrap();
    assert_eq!(registry.refusal(delete("a", None, Permanent)), 42206);
    assert_eq!(
        registry.refusal(registry.registration("b", "y", &["a"])),
        42201
    );

    registry.run(delete("b", None, Permanent)).unwrap();
    registry.run(delete("a", None, Permanent)).unwrap();
    assert!(registry.schemas().all().is_empty());
}

#[test]
fn an_import_keeps_ids_and_refuses_conflicts() {
    let mut registry = Registry::default();
    let schema = |text| new_schema(&Schemas::default(), text, &[]);
    assert_eq!(
        registry.run(import("a", 3, 70, schema("x"))),
        Err(SchemaRefusal::NotImporting)
    );

    registry.run(set_mode(RegistryMode::Import)).unwrap();
    for change in [
        import("a", 3, 70, schema("x")),
        import("a", 3, 70, schema("x")),
        import("b", 1, 5, schema("x")),
    ] {
        registry.run(change).unwrap();
    }
    assert_eq!(registry.refusal(import("c", 1, 70, schema("y"))), 42205);
    assert_eq!(registry.refusal(import("a", 3, 71, schema("y"))), 42205);
    assert_eq!(
        registry.run(registry.registration("a", "y", &[])),
        Err(SchemaRefusal::Importing)
    );
    assert_eq!(registry.register("a", "x", &[]), (70, 3));

    registry.run(set_mode(RegistryMode::ReadWrite)).unwrap();
    assert_eq!(registry.register("a", "y", &[]), (71, 4));
}

#[test]
fn a_subject_cannot_assign_ids_while_the_registry_imports() {
    let mut registry = Registry::default();
    let own_mode = SchemaChange::SetMode {
        subject: Some(subject("a")),
        mode: Some(RegistryMode::ReadWrite),
        is_forced: false,
        tenant: Tenant::Privileged,
    };
    registry.run(own_mode).unwrap();
    registry.run(set_mode(RegistryMode::Import)).unwrap();

    assert_eq!(
        registry.run(registry.registration("a", "x", &[])),
        Err(SchemaRefusal::Importing)
    );
}

#[test]
fn the_order_of_references_does_not_change_the_dependencies() {
    let mut registry = Registry::default();
    registry.register("a", "x", &[]);
    registry.register("b", "y", &[]);
    let schemas = registry.schemas();

    let [forward, backward] =
        [["a", "b"], ["b", "a"]].map(|names| new_schema(schemas, "z", &names).content.references);
    assert_eq!(
        schemas.dependencies(0, &forward),
        schemas.dependencies(0, &backward)
    );
}

#[test]
fn an_import_needs_force_once_an_id_has_been_assigned() {
    let mut registry = Registry::default();
    registry.register("a", "x", &[]);
    assert_eq!(
        registry.run(set_mode(RegistryMode::Import)),
        Err(SchemaRefusal::NotEmpty)
    );

    registry.remove("a");
    assert_eq!(
        registry.run(set_mode(RegistryMode::Import)),
        Err(SchemaRefusal::NotEmpty)
    );
    registry.run(force_import()).unwrap();
    registry.run(set_mode(RegistryMode::Import)).unwrap();
}

#[test]
fn a_read_only_registry_still_returns_the_ids_that_it_has() {
    let mut registry = Registry::default();
    registry.register("a", "x", &[]);
    registry.run(set_mode(RegistryMode::ReadOnly)).unwrap();

    assert_eq!(registry.register("a", "x", &[]), (1, 1));
    for change in [
        registry.registration("a", "y", &[]),
        delete("a", None, SchemaDeletion::Soft),
        set_level(None, CompatibilityLevel::None),
    ] {
        assert_eq!(registry.run(change), Err(SchemaRefusal::ReadOnly));
    }
}

#[test]
fn a_schema_and_its_dependencies_are_limited() {
    let mut registry = Registry::default();
    let large = "x".repeat(MAX_SCHEMA_BYTES);
    assert_eq!(
        registry.refusal(registry.registration("a", &format!("{large}x"), &[])),
        42209
    );

    for name in ["a", "b", "c", "d"] {
        registry.register(name, &large, &[]);
    }
    assert_eq!(
        registry.refusal(registry.registration("e", "y", &["a", "b", "c", "d"])),
        42209
    );
    assert_eq!(
        registry.refusal(registry.registration("e", "y", &["a", "a"])),
        42201
    );

    registry.register("0", "0", &[]);
    for number in 1..=200 {
        registry.register(
            &number.to_string(),
            &number.to_string(),
            &[&(number - 1).to_string()],
        );
    }
    assert_eq!(
        registry.refusal(registry.registration("e", "y", &["200"])),
        42209
    );
}

#[test]
fn one_tenant_cannot_fill_the_registry_and_its_account_covers_the_snapshot() {
    let mut registry = Registry::default();
    let empty_size = registry.0.encode().len() as u64;
    let register = |registry: &mut Registry, principal, number: u32| {
        let text = format!("{number}{}", "\u{1}".repeat(MAX_SCHEMA_BYTES / 2));
        let schema = new_schema(registry.schemas(), &text, &[]);
        let tenant = Tenant::Principal(Principal::new(principal).unwrap());
        registry.run(register_as(registry.schemas(), principal, schema, tenant))
    };

    let refusal = (0..).find_map(|number| register(&mut registry, "eve", number).err());
    assert!(
        matches!(refusal, Some(SchemaRefusal::NoRoom(_))),
        "{refusal:?}"
    );
    register(&mut registry, "bob", 1_000).unwrap();
    assert!(registry.0.encode().len() as u64 <= empty_size + registry.schemas().used_bytes());
}
