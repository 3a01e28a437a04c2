//! Schemas are registered, imported and deleted. The last image has a reference and a soft-deleted version.

use quorate_auth::Tenant;
use quorate_types::{CompatibilityLevel, RegistryMode};

use super::Life;
use crate::schemas::tests::{
    delete, force_import, import, new_schema, register_as, set_level, set_mode,
};
use crate::{Command, SchemaChange, SchemaDeletion};

fn run(life: &mut Life, change: SchemaChange) {
    life.run(Command::AlterSchemas(Box::new(change)));
}

pub(super) fn schemas(life: &mut Life) {
    for (name, text, references) in [
        ("a", "x", &[][..]),
        ("b", "y", &["a"]),
        ("b", "z", &[]),
        ("c", "w", &[]),
    ] {
        let schemas = life.image.schemas();
        let schema = new_schema(schemas, text, references);
        let change = register_as(schemas, name, schema, Tenant::Privileged);
        run(life, change);
    }

    let mut opaque = new_schema(life.image.schemas(), "v", &[]);
    opaque.content.is_opaque = true;
    opaque.content.metadata = Some("{}".into());
    for change in [
        set_level(Some("b"), CompatibilityLevel::FullTransitive),
        delete("a", None, SchemaDeletion::Soft),
        delete("b", Some(2), SchemaDeletion::Soft),
        delete("c", None, SchemaDeletion::Soft),
        delete("c", None, SchemaDeletion::Permanent),
        set_mode(RegistryMode::Import),
        force_import(),
        import("d", 7, 100, opaque),
    ] {
        run(life, change);
    }
}
