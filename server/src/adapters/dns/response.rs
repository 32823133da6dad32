//! Builds DNS responses.

use std::net::IpAddr;
use std::sync::Arc;

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::rdata::{HINFO, NS, SOA, SRV};
use hickory_server::proto::rr::{Name, RData, Record, RecordType};
use rand::Rng;
use trimtab_registry::name::{GroupName, ServiceName};

use crate::adapters::dns::cached_responses;
use crate::adapters::dns::query::{Query, ServiceQuery, ZONE};
use crate::adapters::dns::records::{Family, ServiceRecords};
use crate::adapters::dns::srv::{Recipient, Selection, Target};

/// TTL for all records and negative responses, in seconds.
const TTL: u32 = cached_responses::TTL.as_secs() as u32;

/// The SOA refresh, retry and expire timers, in seconds. They have no effect, since the zone has no
/// secondary servers.
const SOA_TIMER_SECONDS: i32 = 3_600;

#[derive(Debug, Default, PartialEq)]
pub struct Response {
    pub code: ResponseCode,
    pub answers: Vec<Record>,
    /// For a negative response, the SOA record that determines how long it may be cached.
    pub authorities: Vec<Record>,
    /// Address records for the SRV targets.
    pub additionals: Vec<Record>,
    /// Whether retrying over TCP would return more answers.
    pub is_truncated: bool,
}

/// The zone as served by one replica.
#[derive(Clone, Debug)]
pub struct Zone {
    /// The name server's address, or `None` if it listens on a wildcard address.
    pub address: Option<IpAddr>,
    /// The latest revision, used as the SOA serial number.
    pub revision: u64,
}

/// The service or group that a query name resolves to.
struct Subject {
    records: Arc<ServiceRecords>,
    group: Option<GroupName>,
}

impl Response {
    pub fn outcome(&self) -> &'static str {
        match self.code {
            ResponseCode::NoError if self.answers.is_empty() => "nodata",
            ResponseCode::NoError => "noerror",
            ResponseCode::NXDomain => "nxdomain",
            ResponseCode::ServFail => "servfail",
            _ => "refused",
        }
    }
}

impl Zone {
    /// Answers a query, using `find` to look up a service's records.
    pub fn answer(
        &self,
        name: &Name,
        record_type: RecordType,
        recipient: Recipient,
        find: impl Fn(&ServiceName) -> Option<Arc<ServiceRecords>>,
        rng: &mut impl Rng,
    ) -> Response {
        let respond = |data: Vec<RData>| self.respond(name, data);
        match Query::from_name(name) {
            Query::OtherZone => Response {
                code: ResponseCode::Refused,
                ..Response::default()
            },
            Query::NotFound => self.negative_response(ResponseCode::NXDomain),
            // Respond to ANY queries with a single record, as RFC 8482 allows.
            Query::Zone if record_type == RecordType::ANY => respond(vec![self.soa()]),
            Query::Zone => respond(match record_type {
                RecordType::SOA => vec![self.soa()],
                RecordType::NS => vec![RData::NS(NS(zone_name()))],
                _ => address_data(self.address, record_type),
            }),
            Query::Address(address) => respond(address_data(Some(address), record_type)),
            Query::Service(query) => match find_service(&query, find) {
                Ok(subject) if record_type == RecordType::SRV => self.srv_response(
                    name,
                    subject.records.targets(subject.group.as_ref(), recipient),
                ),
                Ok(subject) => self.address_response(name, record_type, &query, &subject, rng),
                Err(code) => self.negative_response(code),
            },
        }
    }

    fn address_response(
        &self,
        name: &Name,
        record_type: RecordType,
        query: &ServiceQuery,
        subject: &Subject,
        rng: &mut impl Rng,
    ) -> Response {
        let group = subject.group.as_ref();
        let family = match record_type {
            RecordType::A => Family::V4,
            RecordType::AAAA => Family::V6,
            RecordType::ANY => {
                let hinfo = HINFO::new("RFC8482".to_owned(), String::new());
                return self.respond(name, vec![RData::HINFO(hinfo)]);
            }
            _ => return self.negative_response(ResponseCode::NoError),
        };

        if query.has_protocol {
            return self.negative_response(ResponseCode::NoError);
        }

        let addresses = subject.records.addresses(group, family, rng);
        self.respond(name, addresses.into_iter().map(RData::from).collect())
    }

    fn srv_response(&self, name: &Name, selection: Selection) -> Response {
        let targets = selection.targets;
        let glue = targets.iter().filter_map(|(target, _)| {
            let address = RData::from(target.address?);
            Some(Record::from_rdata(target.host.clone(), TTL, address))
        });
        let mut additionals: Vec<Record> = glue.collect();
        // Targets are sorted by host, so duplicates from a host with several ports are adjacent.
        additionals.dedup();

        let srv = |(target, weight): (Target, u16)| {
            RData::SRV(SRV::new(0, weight, target.port, target.host))
        };
        Response {
            additionals,
            is_truncated: selection.is_truncated,
            ..self.respond(name, targets.into_iter().map(srv).collect())
        }
    }

    /// Builds a response with the given records for `name`, or a NODATA response if there are none.
    fn respond(&self, name: &Name, data: Vec<RData>) -> Response {
        if data.is_empty() {
            return self.negative_response(ResponseCode::NoError);
        }
        let record = |data| Record::from_rdata(name.clone(), TTL, data);
        Response {
            answers: data.into_iter().map(record).collect(),
            ..Response::default()
        }
    }

    fn negative_response(&self, code: ResponseCode) -> Response {
        Response {
            code,
            authorities: vec![Record::from_rdata(zone_name(), TTL, self.soa())],
            ..Response::default()
        }
    }

    fn soa(&self) -> RData {
        // Truncation is safe because serial numbers wrap around (RFC 1982).
        let serial = self.revision as u32;
        RData::SOA(SOA::new(
            zone_name(),
            zone_name(),
            serial,
            SOA_TIMER_SECONDS,
            SOA_TIMER_SECONDS,
            SOA_TIMER_SECONDS,
            TTL,
        ))
    }
}

/// Resolves a query to a service or group, or returns the code for a negative response.
fn find_service(
    query: &ServiceQuery,
    find: impl Fn(&ServiceName) -> Option<Arc<ServiceRecords>>,
) -> Result<Subject, ResponseCode> {
    let (service, group) = query.parse().ok_or(ResponseCode::NXDomain)?;
    let records = find(&service).ok_or(ResponseCode::NXDomain)?;
    match group {
        // No group has this name, but it may be a parent of one, as `2.catalog` is of
        // `v1.2.catalog`. Such a name (an "empty non-terminal") must get an empty response, because
        // NXDOMAIN would tell resolvers that nothing exists below it either.
        Some(group) if !records.has_group(&group) => {
            if records.has_subdomain(&group) {
                Err(ResponseCode::NoError)
            } else {
                Err(ResponseCode::NXDomain)
            }
        }
        group => Ok(Subject { records, group }),
    }
}

fn zone_name() -> Name {
    let mut name = Name::from_labels([ZONE.as_bytes()]).unwrap_or_default();
    name.set_fqdn(true);
    name
}

fn address_data(address: Option<IpAddr>, record_type: RecordType) -> Vec<RData> {
    let matches_type = |address: &IpAddr| match record_type {
        RecordType::A => address.is_ipv4(),
        RecordType::AAAA => address.is_ipv6(),
        record_type => record_type == RecordType::ANY,
    };
    address
        .map(|address| address.to_canonical())
        .filter(matches_type)
        .map(RData::from)
        .into_iter()
        .collect()
}

#[cfg(test)]
mod tests;
