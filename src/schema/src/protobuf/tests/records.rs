use proptest::prelude::*;

use super::{ProtobufSchema, proto2, proto3};
use crate::MAX_DEPTH;
use crate::error::DecodeError;

fn order() -> ProtobufSchema {
    proto3(
        "import 'google/protobuf/timestamp.proto'; import 'google/protobuf/any.proto'; import 'google/protobuf/struct.proto';
        enum State { OPEN = 0; PAID = 1; }
        message Order {
          uint64 order_id = 9; State state = 1; bytes code = 2; repeated float prices = 3; map<int32, Item> items = 4;
          message Item { optional string name = 1; }
          oneof payment { string card = 5; bool cash = 6; }
          google.protobuf.Timestamp time = 7; google.protobuf.Any any = 8; google.protobuf.Value value = 10;
        }",
    )
}

fn round_trip(schema: &ProtobufSchema, json: &str) -> String {
    let (indexes, payload) = schema.encode(json, None).unwrap();
    assert_eq!(schema.validate(&indexes, &payload), Ok(()));
    schema.decode(&indexes, &payload).unwrap()
}

fn delimited(number: u32, bytes: Vec<u8>) -> Vec<u8> {
    let mut field = Vec::new();
    prost::encoding::bytes::encode(number, &bytes, &mut field);
    field
}

#[test]
fn records_are_readable_json() {
    let json = concat!(
        r#"{"order_id":18446744073709551615,"state":"PAID","code":"/w==","prices":[0.1,"NaN"],"items":{"-1":{"name":""}},"#,
        r#""cash":false,"time":"2030-01-31T12:00:00.500Z","any":{"@type":"x/shop.Order.Item","name":"a"},"value":[null,{}]}"#
    );
    assert_eq!(round_trip(&order(), json), json);
}

#[test]
fn defaults_are_shown_and_the_standard_spelling_is_accepted() {
    assert_eq!(
        round_trip(&order(), r#"{"orderId":"7","card":null}"#),
        r#"{"order_id":7,"state":"OPEN","code":"","prices":[],"items":{}}"#
    );
}

#[test]
fn lists_are_packed_as_the_schema_says() {
    let schema = proto3(
        "message A { repeated bool a = 1; repeated bool b = 2 [packed = false]; int32 c = 3; }",
    );
    let (_, payload) = schema
        .encode(r#"{"a":[true,false],"b":[true],"c":0}"#, None)
        .unwrap();
    assert_eq!(payload, [10, 2, 1, 0, 16, 1]);
    assert_eq!(
        schema.decode(&[0], &[8, 1, 18, 1, 0]).unwrap(),
        r#"{"a":[true],"b":[false],"c":0}"#
    );
}

#[test]
fn indexes_count_the_entries_of_maps() {
    let schema = order();
    for name in ["Order.Item", "shop.Order.Item"] {
        assert_eq!(schema.encode("{}", Some(name)).unwrap().0, [0, 1]);
    }
    assert_eq!(schema.message_name(&[0, 1]).unwrap(), "shop.Order.Item");
    assert!(schema.decode(&[1], &[]).is_err());
    assert!(schema.encode("{}", Some("google.protobuf.Any")).is_err());
}

#[test]
fn errors_of_the_encoder_name_the_field() {
    let schema = order();
    for (json, error) in [
        (
            r#"{"items":{"1":{"nme":1}}}"#,
            r#"shop.Order.items["1"].nme: shop.Order.Item has no such field"#,
        ),
        (
            r#"{"order_id":-1}"#,
            "shop.Order.order_id: expected a value of the type uint64",
        ),
        (
            r#"{"prices":[1e99]}"#,
            "shop.Order.prices[0]: expected a value of the type float",
        ),
        (
            r#"{"card":"","cash":true}"#,
            "shop.Order.cash: it is in the same oneof as card, so only one can be set",
        ),
    ] {
        assert_eq!(schema.encode(json, None).unwrap_err().0, error);
    }
}

#[test]
fn validation_checks_the_encoding_and_required_fields() {
    let schema = proto2("message A { required int32 a = 1; optional A next = 2; }");
    assert_eq!(schema.validate(&[0], &[8, 1, 24, 5]), Ok(()));
    for payload in [
        &[][..],
        &[8],
        &[10, 0],
        &[8, 1, 18, 0],
        &[8, 1, 18, 9],
        &[8, 1, 28],
    ] {
        assert!(
            matches!(
                schema.validate(&[0], payload),
                Err(DecodeError::Mismatch(_))
            ),
            "{payload:?}"
        );
    }
    assert!(schema.encode("{}", None).is_err());
    assert!(order().validate(&[0], &[42, 1, 255]).is_err());
}

#[test]
fn nesting_is_limited() {
    // The threads of tests have a stack of 2 MiB, like those of a node.
    let schema = proto3("message A { repeated A a = 1; }");
    let nested = |depth| (1..depth).fold(Vec::new(), |bytes, _| delimited(1, bytes));
    let json = schema.decode(&[0], &nested(MAX_DEPTH)).unwrap();
    assert_eq!(round_trip(&schema, &json), json);
    assert!(
        schema
            .encode(&format!(r#"{{"a":[{json}]}}"#), None)
            .is_err()
    );

    for payload in [nested(MAX_DEPTH + 1), vec![19; 100_000]] {
        assert_eq!(schema.decode(&[0], &payload), Err(DecodeError::TooComplex));
        assert_eq!(
            schema.validate(&[0], &payload),
            Err(DecodeError::TooComplex)
        );
    }

    let url = delimited(1, "/google.protobuf.Any".into());
    let any = (0..500).fold(Vec::new(), |bytes, _| {
        [url.clone(), delimited(2, bytes)].concat()
    });
    let list = (0..500).fold(Vec::new(), |bytes, _| delimited(6, delimited(1, bytes)));
    for payload in [delimited(8, any), delimited(10, list)] {
        assert_eq!(order().decode(&[0], &payload), Err(DecodeError::TooComplex));
    }
}

#[test]
fn a_record_whose_json_is_too_large_is_still_valid() {
    let fields: String = (1..=1000)
        .map(|number| format!("bool a_long_name_{number} = {number};"))
        .collect();
    let schema = proto3(&format!(
        "message A {{ repeated B b = 1; }} message B {{ {fields} }}"
    ));
    let payload = [10, 0].repeat(10_000);

    assert_eq!(schema.decode(&[0], &payload), Err(DecodeError::TooComplex));
    assert_eq!(schema.validate(&[0], &payload), Ok(()));
}

#[test]
fn any_bytes_are_refused_or_decoded_to_json() {
    let schema = order();
    let byte = prop_oneof![0..4u8, 0..88u8, any::<u8>()];
    proptest!(ProptestConfig::with_cases(2000), |(payload in prop::collection::vec(byte, 0..12))| {
        if let Ok(json) = schema.decode(&[0], &payload) {
            prop_assert_eq!(round_trip(&schema, &json), json);
        }
    });
}
