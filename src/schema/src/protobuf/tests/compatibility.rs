use super::{ProtobufSchema, import, proto2, proto3};
use crate::MAX_INCOMPATIBILITIES;
use crate::error::Direction::{Backward, Forward};

/// Whether a change to the body of a message is backward compatible, and whether it is forward compatible.
fn verdicts(old: &str, new: &str) -> [bool; 2] {
    let parse = |body| {
        proto2(&format!(
            "message A {{ {body} }} message B {{}} enum E {{ X = 0; }}"
        ))
    };
    [Backward, Forward].map(|direction| {
        parse(new)
            .incompatibilities(&parse(old), direction)
            .is_empty()
    })
}

#[test]
fn harmless_changes_are_compatible() {
    for (old, new) in [
        ("optional int32 a = 1;", "optional string b = 2;"),
        ("optional int32 a = 1;", "optional E renamed = 1;"),
        ("optional sint32 a = 1;", "optional sint64 a = 1;"),
        ("optional string a = 1;", "repeated bytes a = 1;"),
        ("optional B a = 1;", "repeated B a = 1;"),
        ("map<int32, B> a = 1;", "map<int64, B> renamed = 1;"),
        ("map<int32, B> a = 1;", ""),
        (
            "optional bool a = 1;",
            "oneof o { bool a = 1; bool b = 2; }",
        ),
        (
            "oneof o { bool a = 1; bool b = 2; }",
            "oneof renamed { bool a = 1; bool b = 2; }",
        ),
    ] {
        assert_eq!(verdicts(old, new), [true, true], "{old} to {new}");
    }

    let old = proto3("message A { optional bool a = 1; bool b = 2; }");
    let new = proto3("message A { bool a = 1; optional bool b = 2; }");
    assert_eq!(new.incompatibilities(&old, Backward), []);
}

#[test]
fn some_changes_break_both_directions() {
    for (old, new) in [
        ("optional int32 a = 1;", "optional sint32 a = 1;"),
        ("optional float a = 1;", "optional fixed32 a = 1;"),
        ("optional int32 a = 1;", "repeated int32 a = 1;"),
        ("optional A a = 1;", "optional B a = 1;"),
        ("optional bytes a = 1;", "optional B a = 1;"),
        ("optional group G = 1 {}", "message G {} optional G g = 1;"),
        ("map<int32, A> a = 1;", "map<int32, B> a = 1;"),
        ("", "required bool a = 1;"),
        ("required bool a = 1;", ""),
        (
            "oneof o { bool a = 1; } optional bool b = 2;",
            "oneof o { bool a = 1; bool b = 2; }",
        ),
    ] {
        assert_eq!(verdicts(old, new), [false, false], "{old} to {new}");
    }
}

#[test]
fn some_changes_break_one_direction() {
    for (old, new) in [
        ("message C {}", ""),
        ("optional bool a = 1;", "required bool a = 1;"),
        (
            "oneof o { bool a = 1; bool b = 2; }",
            "oneof o { bool a = 1; }",
        ),
        (
            "optional bool a = 1; optional bool b = 2;",
            "oneof o { bool a = 1; bool b = 2; }",
        ),
    ] {
        assert_eq!(verdicts(old, new), [false, true], "{old} to {new}");
        assert_eq!(verdicts(new, old), [true, false], "{new} to {old}");
    }
}

#[test]
fn a_file_with_only_a_public_import_stands_for_that_file() {
    let parse = |kind| {
        let file = import(
            "m.proto",
            &format!("message M {{ optional {kind} a = 1; }}"),
        );
        ProtobufSchema::parse("import public 'm.proto';", &[file]).unwrap()
    };
    let old = parse("int64");
    assert_eq!(parse("int32").incompatibilities(&old, Backward), []);
    assert_eq!(parse("string").incompatibilities(&old, Backward).len(), 1);
}

#[test]
fn a_change_in_an_import_has_a_path_a_reason_and_a_remedy() {
    let parse = |kind| {
        let money = import(
            "m.proto",
            &format!("package shop; message Money {{ optional {kind} total = 1; }}"),
        );
        ProtobufSchema::parse(
            "import 'm.proto'; message A { optional shop.Money m = 1; }",
            &[money],
        )
        .unwrap()
    };
    for direction in [Backward, Forward] {
        assert_eq!(
            parse("string").incompatibilities(&parse("int64"), direction)[0].to_string(),
            "shop.Money.total: field 1 is string in the new schema, but int64 in the old schema; keep it int64, or give the field a new number"
        );
    }
}

#[test]
fn the_package_must_stay_and_the_report_is_bounded() {
    let empty = ProtobufSchema::parse("", &[]).unwrap();
    assert_eq!(
        empty.incompatibilities(&proto2(""), Backward)[0].remedy,
        "use the package shop"
    );

    let messages: String = (0..50)
        .map(|index| format!("message M{index} {{}}"))
        .collect();
    assert_eq!(
        proto2("")
            .incompatibilities(&proto2(&messages), Backward)
            .len(),
        MAX_INCOMPATIBILITIES
    );
}
