//! The client crate's detection of missing response features.

use std::time::Instant;

use http::{HeaderMap, HeaderName};
use proptest::collection::vec;
use proptest::prelude::{any, proptest};
use prost::Message as _;
use trimtab_client_core::response_features::{Comparison, Features, Reader, Release, Sampler};
use trimtab_proto::demo::v1::GetItemResponse;
use trimtab_tests::feature_vectors;

const KIND: (&str, u16) = ("GET /", 200);

/// Extracts a response's features, feeding in the body in chunks of `part_bytes`.
fn read(
    headers: &[(String, String)],
    body: &[u8],
    part_bytes: usize,
    reads_body: bool,
) -> Features {
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        map.append(
            name.parse::<HeaderName>().expect("valid"),
            value.parse().expect("valid"),
        );
    }
    let mut reader = Reader::new(&map, reads_body);
    body.chunks(part_bytes).for_each(|part| reader.add(&part));
    reader.end();
    reader.features()
}

fn of_type(media_type: &str, body: &[u8]) -> Features {
    let headers = [("content-type".to_owned(), media_type.to_owned())];
    read(&headers, body, 100, true)
}

fn compare(control: &Features, canary: &Features) -> Comparison {
    let mut sampler = Sampler::default();
    sampler.should_sample(KIND, Release::Control, Instant::now(), 0.0);
    for _ in 0..5 {
        assert_eq!(sampler.compare(KIND, Release::Control, control), None);
    }
    sampler
        .compare(KIND, Release::Canary, canary)
        .expect("valid")
}

#[test]
fn test_vectors_pass_regardless_of_chunk_size() {
    for case in feature_vectors::cases() {
        for part_bytes in [1, 7, 100_000] {
            let [control, canary] = [&case.control, &case.canary]
                .map(|response| read(&response.headers, &response.body(), part_bytes, true));
            let Comparison {
                missing,
                has_fields,
                is_compressed,
            } = compare(&control, &canary);
            assert_eq!(is_compressed, case.name == "compressed");
            let expected = (&case.lost, case.has_fields);
            assert_eq!((&missing, has_fields), expected, "{}", case.name);
        }
    }
}

#[test]
fn body_is_ignored_when_body_reading_is_disabled() {
    for response in feature_vectors::cases().iter().map(|case| &case.control) {
        let [with_body, without] =
            [&response.body()[..], b""].map(|body| read(&response.headers, body, 7, false));
        assert_eq!(with_body, without);
        assert!(!with_body.knows_fields && !with_body.was_read);
    }
}

#[test]
fn empty_protobuf_field_is_lost_unless_the_message_is_compressed_or_long() {
    let frame = |is_compressed: bool, title: &str, group: &str| {
        let message = GetItemResponse {
            title: title.to_owned(),
            group: group.to_owned(),
            instance_id: "a".to_owned(),
        };
        let length = (message.encoded_len() as u32).to_be_bytes();
        let frame = [
            &[is_compressed.into()],
            &length[..],
            &message.encode_to_vec(),
        ]
        .concat();
        of_type("application/grpc", &frame)
    };
    let lost = |canary| compare(&frame(false, "item", "v1"), &canary).missing;
    assert_eq!(lost(frame(false, "", "v2")), ["field 1"]);
    assert_eq!(lost(frame(true, "", "v2")), [""; 0]);
    assert_eq!(lost(frame(false, &"x".repeat(9_000), "v2")), [""; 0]);
}

proptest! {
    #[test]
    fn feature_names_are_always_safe_to_print(body in vec(any::<u8>(), 0..200)) {
        let framed = [&[0, 0, 0, 0, body.len() as u8], &body[..]].concat();
        let quoted = [b"{\"", &body[..], b"\":1}"].concat();
        for features in [of_type("application/grpc", &framed), of_type("application/json", &quoted)] {
            assert!(features.names.iter().all(|name| trimtab_proto::requests::method::is_valid(name)));
        }
    }
}
