//! Constructors for the admin API's gRPC stubs.

use trimtab_proto::v1::cluster_client::ClusterClient;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::rollouts_client::RolloutsClient;
use trimtab_proto::v1::routing_client::RoutingClient;
use trimtab_proto::v1::sources_client::SourcesClient;

use trimtab_client::registry::{MESSAGE_BYTES_MAX, ReplicaChannel};

pub(crate) fn routing(channel: ReplicaChannel) -> RoutingClient<ReplicaChannel> {
    RoutingClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn rollouts(channel: ReplicaChannel) -> RolloutsClient<ReplicaChannel> {
    RolloutsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn sources(channel: ReplicaChannel) -> SourcesClient<ReplicaChannel> {
    SourcesClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn discovery(channel: ReplicaChannel) -> DiscoveryClient<ReplicaChannel> {
    DiscoveryClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Creates a cluster stub. Its responses are small, so it keeps the default message size limit.
pub(crate) fn cluster(channel: ReplicaChannel) -> ClusterClient<ReplicaChannel> {
    ClusterClient::new(channel)
}
