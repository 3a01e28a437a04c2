use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use proptest::prelude::*;
use prost::Message;
use prost_types::FileDescriptorProto;

use super::{ProtobufSchema, canonical, import, proto2, proto3};
use crate::protobuf::load::builtin_files;

const ORDER: &str = r#"
    syntax = "proto2";
    package shop;
    import public "google/protobuf/timestamp.proto";
    import "confluent/meta.proto";
    option java_package = "com.shop";
    service Orders { rpc Watch(Order) returns (stream Order) { option deprecated = true; } }
    enum State { option allow_alias = true; OPEN = 2; PAID = 1 [deprecated = true]; DONE = 1; reserved 7 to 9; }
    message Order {
      option (confluent.message_meta) = { tags: ["x", "y"] params { key: "b" value: "" } params { key: "a" value: "é" } };
      map<string, Item> items = 9;
      message Item { optional bytes code = 1 [default = "\xff\n"]; }
      required int64 order_id = 1 [json_name = "orderId", default = -0x10];
      oneof payment { string card = 5 [json_name = "CARD"]; group Cash = 3 { optional float tip = 1 [default = 0.1]; } }
      repeated State states = 4 [packed = true, (confluent.field_meta).doc = "a \"b\""];
      optional google.protobuf.Timestamp time = 2;
      reserved 20, 10 to 12; reserved "old";
      extensions 100 to max;
    }
    extend Order { optional double tax = 100 [default = -inf]; }
"#;

fn error(text: &str) -> String {
    ProtobufSchema::parse(text, &[]).err().unwrap().0
}

fn edited(schema: &ProtobufSchema, edit: impl FnOnce(&mut FileDescriptorProto)) -> String {
    let mut descriptor = schema.file.file_descriptor_proto().clone();
    edit(&mut descriptor);
    BASE64_STANDARD.encode(descriptor.encode_to_vec())
}

/// Fingerprints are stored, so these forms must never change.
#[test]
fn the_canonical_form_is_pinned() {
    let schema = ProtobufSchema::parse(ORDER, &[]).unwrap();
    assert_eq!(canonical(&schema), include_str!("order.canonical"));

    assert_eq!(
        canonical(&proto3("message A { optional bool b = 2; A a = 1; }")),
        "syntax = \"proto3\";\npackage shop;\nmessage A {\n.shop.A a = 1;\noptional bool b = 2;\n}\n"
    );
}

#[test]
fn a_descriptor_is_printed_as_text_with_the_same_canonical_form() {
    let schema = ProtobufSchema::parse(ORDER, &[]).unwrap();
    assert_eq!(schema.text(), ORDER);

    let compiled = ProtobufSchema::parse(&schema.serialized(), &[]).unwrap();
    assert!(
        compiled
            .text()
            .contains("  map<string, .shop.Order.Item> items = 9;\n")
    );
    assert_eq!(canonical(&compiled), canonical(&schema));
}

#[test]
fn the_order_of_messages_counts_but_that_of_fields_does_not() {
    let form = |declarations| canonical(&proto3(declarations));
    assert_ne!(
        form("message A {} message B {}"),
        form("message B {} message A {}")
    );
    assert_ne!(
        form("message A { map<bool, bool> m = 1; message B {} }"),
        form("message A { message B {} map<bool, bool> m = 1; }")
    );
    assert_eq!(
        form("message A { map<bool, A> m = 1; map<bool, bool> n = 2; }"),
        form("message A { map<bool, bool> n = 2; map<bool, .shop.A> m = 1; }")
    );
}

#[test]
fn a_map_may_be_written_with_its_entry() {
    let explicit = proto3(
        "message A { repeated MEntry m = 1; message MEntry { option map_entry = true; string key = 1; A value = 2; } }",
    );
    assert_eq!(
        canonical(&explicit),
        canonical(&proto3("message A { map<string, A> m = 1; }"))
    );
}

#[test]
fn every_builtin_file_can_be_imported() {
    let imports: String = builtin_files()
        .map(|(name, _)| format!("import '{name}';"))
        .collect();
    proto3(&format!(
        "{imports} message A {{ google.type.Money a = 1; confluent.type.Decimal b = 2; }}"
    ));
}

#[test]
fn imports_may_be_descriptors_be_public_or_replace_builtin_files() {
    let imports = [
        import("schema.proto", &proto3("message Base {}").serialized()),
        import("b.proto", "import public 'schema.proto';"),
        import("c.proto", "import public 'b.proto';"),
        import(
            "google/type/date.proto",
            "package google.type; message Day {}",
        ),
        import(
            "google/protobuf/empty.proto",
            "package google.protobuf; message Empty {}",
        ),
    ];
    let text = "import 'c.proto'; import 'google/type/date.proto'; import 'google/protobuf/empty.proto';
        message A { optional shop.Base a = 1; optional google.type.Day b = 2; optional google.protobuf.Empty c = 3; }";
    ProtobufSchema::parse(text, &imports).unwrap();
}

#[test]
fn a_file_needs_no_message() {
    for text in ["", "//ab", "\u{feff}syntax = 'proto3'; enum E { A = 0; }"] {
        assert_eq!(
            ProtobufSchema::parse(text, &[]).unwrap().message_name(&[0]),
            None
        );
    }
}

#[test]
fn errors_have_a_position() {
    assert!(error("\nmessage A { 5 }").starts_with("line 2, column 13: expected"));
    assert!(error("message A {\n optional B b = 1; }").starts_with("line 2, column 11: name 'B'"));
    assert_eq!(
        error("\n import 'Cargo.toml';"),
        "line 2, column 2: the import Cargo.toml is not among the schema's references"
    );
}

#[test]
fn editions_are_refused() {
    assert!(error("// A\nedition = '2023';").starts_with("line 2, column 1: Protobuf editions"));
    let descriptor = edited(&proto3(""), |file| {
        file.syntax = Some("editions".to_owned())
    });
    assert!(error(&descriptor).starts_with("Protobuf editions"));
}

#[test]
fn hostile_texts_are_refused() {
    let option = "import 'google/protobuf/descriptor.proto'; message A { optional A a = 1; }
        extend google.protobuf.FileOptions { optional A a = 1000; }";
    for text in [
        "message A {".repeat(2000),
        format!("{option} option (a) = {{ {} }};", "a <".repeat(5000)),
        format!("{option} option (a){} = {{}};", ".a".repeat(5000)),
    ] {
        assert!(error(&text).ends_with("nested too deeply"));
    }

    error("message A { option map_entry = true; }");
    error(
        "package google.protobuf; message FileOptions { optional int32 java_package = 1; } option java_package = 1;",
    );
    error(&format!(
        "{option} extend google.protobuf.FileOptions {{ optional bool b = 1000; }} option (b) = true;"
    ));
}

#[test]
fn the_deepest_schemas_fit_the_stack_of_a_node() {
    let option = format!(
        "import 'google/protobuf/descriptor.proto'; message A {{ optional A a = 1; }}
        extend google.protobuf.FileOptions {{ optional A a = 1000; }} option (a){} = {{ {}{} }};",
        ".a".repeat(48),
        "a <".repeat(31),
        ">".repeat(31)
    );
    let groups = format!(
        "message A {{ {}{}",
        "optional group G = 1 {".repeat(29),
        "}".repeat(30)
    );

    let thread = std::thread::Builder::new()
        .stack_size(2 << 20)
        .spawn(move || {
            for text in [option, groups] {
                let schema = proto2(&text);
                schema.canonical_form();
                _ = ProtobufSchema::parse(&schema.serialized(), &[]);
            }
        });
    thread.unwrap().join().unwrap();
}

#[test]
fn hostile_descriptors_are_refused() {
    let schema =
        proto2("message A { optional bytes b = 1; optional group G = 2 { optional A a = 1; } }");
    let edits: [fn(&mut FileDescriptorProto); 4] = [
        |file| file.message_type[0].name = Some("B {} message A".to_owned()),
        |file| file.message_type[0].field[0].default_value = Some("\\777".to_owned()),
        |file| file.message_type[0].field[1].type_name = Some(".shop.A".to_owned()),
        |file| file.dependency.push("schema.proto".to_owned()),
    ];
    for edit in edits {
        error(&edited(&schema, edit));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_damaged_schema_is_refused_or_keeps_its_form(index: prop::sample::Index, byte in 0..128u8) {
        let damage = |mut bytes: Vec<u8>| {
            *index.get_mut(&mut bytes) = byte;
            bytes
        };
        let descriptor = BASE64_STANDARD.decode(ProtobufSchema::parse(ORDER, &[]).unwrap().serialized()).unwrap();

        for text in [BASE64_STANDARD.encode(damage(descriptor)), String::from_utf8_lossy(&damage(ORDER.into())).into_owned()] {
            if let Ok(schema) = ProtobufSchema::parse(&text, &[]) {
                prop_assert_eq!(canonical(&ProtobufSchema::parse(&schema.text(), &[]).unwrap()), canonical(&schema));
            }
        }
    }
}
