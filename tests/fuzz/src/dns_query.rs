//! Fuzzes DNS queries, which are unauthenticated.

use std::sync::Arc;

use hickory_server::proto::op::{Message, MessageType, OpCode, Query};
use hickory_server::proto::rr::{Name, RecordType};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use trimtab_registry::name::ServiceName;
use trimtab_server::adapters::dns::records::ServiceRecords;
use trimtab_server::adapters::dns::response::Zone;
use trimtab_server::adapters::dns::srv::Recipient;

use crate::{Target, golden};

/// Parses a query, and answers it from a registry.
pub const TARGET: Target = Target {
    name: "dns_query",
    run,
    seeds,
};

fn run(input: &[u8]) -> Option<()> {
    let request = Message::from_vec(input).ok()?;
    let query = request.queries.first()?;
    let zone = Zone {
        address: None,
        revision: 1,
    };
    let recipient = Recipient {
        address: [127, 0, 0, 1].into(),
        bytes_available: request.max_payload().into(),
    };
    let find = |service: &ServiceName| {
        let view = golden::REGISTRY.view(service)?;
        Some(Arc::new(ServiceRecords::from_view(&view)))
    };
    let mut rng = SmallRng::seed_from_u64(1);
    zone.answer(query.name(), query.query_type(), recipient, find, &mut rng);
    Some(())
}

fn seeds() -> Vec<Vec<u8>> {
    let queries = [
        ("trimtab.", RecordType::SOA),
        ("catalog.trimtab.", RecordType::A),
        ("v1.catalog.trimtab.", RecordType::AAAA),
        ("_http._tcp.catalog.trimtab.", RecordType::SRV),
        ("ip-10-0-0-7.trimtab.", RecordType::A),
        ("ip6-fd00-0-0-0-0-0-0-7.trimtab.", RecordType::AAAA),
    ];
    let encode = |(name, record_type)| {
        let mut message = Message::new(1, MessageType::Query, OpCode::Query);
        let name = Name::from_ascii(name).expect("a name");
        message.add_query(Query::query(name, record_type));
        message.to_vec().expect("a message")
    };
    queries.map(encode).into()
}
