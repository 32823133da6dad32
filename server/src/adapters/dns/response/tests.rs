//! Tests the response to each kind of name and record type.

use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::*;
use crate::callers::views::fallback::testing::Catalog;

/// Queries a zone containing one service, `catalog`, with the groups `v1.2` and `v2`.
fn query(name: &Name, record_type: RecordType) -> Response {
    let mut catalog = Catalog::with(&[("v1.2", 1), ("v2", 1)]);
    catalog.set_weights(&[("v1.2", 9_000), ("v2", 1_000)]);
    let records = Arc::new(ServiceRecords::from_view(&catalog.view()));
    let find = |service: &ServiceName| {
        let known = *service == Catalog::name();
        known.then(|| Arc::clone(&records))
    };
    let zone = Zone {
        address: "127.0.0.1".parse().ok(),
        revision: 7,
    };
    let recipient = Recipient {
        address: [127, 0, 0, 1].into(),
        bytes_available: 512,
    };
    zone.answer(
        name,
        record_type,
        recipient,
        find,
        &mut SmallRng::seed_from_u64(1),
    )
}

/// Runs a query and formats its response code and answers. Uses the authority section if there are
/// no answers.
fn response_to(name: &str, record_type: RecordType) -> String {
    let answer = query(&Name::from_ascii(name).expect("a name"), record_type);
    let records = if answer.answers.is_empty() {
        &answer.authorities
    } else {
        &answer.answers
    };
    let mut data: Vec<String> = records
        .iter()
        .map(|record| format!("{} {}", record.record_type(), record.data))
        .collect();
    data.insert(0, format!("{:?}", answer.code));
    data.join("; ")
}

const NODATA: &str = "NoError; SOA trimtab. trimtab. 7 3600 3600 3600 5";
const NXDOMAIN: &str = "NXDomain; SOA trimtab. trimtab. 7 3600 3600 3600 5";

#[test]
fn services_and_groups_have_addresses_and_targets() {
    let address = "NoError; A 127.0.0.1";
    for name in ["catalog", "CataLog", "v2.catalog", "v1.2.catalog"] {
        assert_eq!(
            response_to(&format!("{name}.trimtab."), RecordType::A),
            address
        );
    }
    let both =
        "NoError; SRV 0 65280 4000 ip-127-0-0-1.trimtab.; SRV 0 7253 4001 ip-127-0-0-1.trimtab.";
    for name in ["catalog.trimtab.", "_http._tcp.catalog.trimtab."] {
        assert_eq!(response_to(name, RecordType::SRV), both);
    }
    let one = "NoError; SRV 0 65280 4001 ip-127-0-0-1.trimtab.";
    assert_eq!(response_to("v2.catalog.trimtab.", RecordType::SRV), one);
    let name = Name::from_ascii("catalog.trimtab.").expect("a name");
    let glue = query(&name, RecordType::SRV).additionals;
    assert_eq!(glue.len(), 1, "one host");
    let target = response_to("ip-127-0-0-1.trimtab.", RecordType::A);
    assert_eq!(target, address);
}

#[test]
fn missing_record_type_returns_nodata() {
    for (name, record_type) in [
        ("catalog.trimtab.", RecordType::AAAA),
        ("catalog.trimtab.", RecordType::TXT),
        // An empty non-terminal, because `v1.2.catalog` exists.
        ("2.catalog.trimtab.", RecordType::A),
        ("_tcp.catalog.trimtab.", RecordType::A),
        ("_http._tcp.catalog.trimtab.", RecordType::A),
        ("ip-127-0-0-1.trimtab.", RecordType::AAAA),
        ("trimtab.", RecordType::AAAA),
    ] {
        assert_eq!(
            response_to(name, record_type),
            NODATA,
            "{name} {record_type}"
        );
    }
    for name in ["cart", "v3.catalog", "1.catalog", "_grpclb._tcp.catalog"] {
        assert_eq!(
            response_to(&format!("{name}.trimtab."), RecordType::SRV),
            NXDOMAIN
        );
    }
    assert_eq!(response_to("catalog.example.", RecordType::A), "Refused");
}

#[test]
fn zone_apex_has_soa_ns_and_address() {
    assert_eq!(
        response_to("trimtab.", RecordType::NS),
        "NoError; NS trimtab."
    );
    assert_eq!(
        response_to("trimtab.", RecordType::A),
        "NoError; A 127.0.0.1"
    );
    assert!(response_to("trimtab.", RecordType::SOA).contains("SOA trimtab."));
    assert!(response_to("catalog.trimtab.", RecordType::ANY).contains("RFC8482"));
}

proptest! {
    #[test]
    fn any_name_gets_an_answer(
        labels in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..20), 0..9),
        record_type in any::<u16>(),
    ) {
        let labels = labels.iter().map(Vec::as_slice).chain([ZONE.as_bytes()]);
        if let Ok(name) = Name::from_labels(labels) {
            let answer = query(&name, RecordType::from(record_type));
            prop_assert!(answer.answers.is_empty() != answer.authorities.is_empty());
        }
    }
}
