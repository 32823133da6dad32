"""Compares Trimtab's trimmed-down xDS messages with the official definitions.

Reads a FileDescriptorSet from stdin, prints any differences and exits with 1 if there are any.
"""

import sys
from importlib import import_module

from google.protobuf import descriptor_pb2, descriptor_pool

# Maps each Trimtab message to its official module and name. Fields are compared recursively, but
# messages inside an `Any` need their own entry.
ROOTS = {
    "envoy.service.discovery.v3.DiscoveryRequest": (
        "envoy.service.discovery.v3.discovery_pb2",
        "DiscoveryRequest",
    ),
    "envoy.service.discovery.v3.DiscoveryResponse": (
        "envoy.service.discovery.v3.discovery_pb2",
        "DiscoveryResponse",
    ),
    "envoy.service.load_stats.v3.LoadStatsRequest": (
        "envoy.service.load_stats.v3.lrs_pb2",
        "LoadStatsRequest",
    ),
    "envoy.service.load_stats.v3.LoadStatsResponse": (
        "envoy.service.load_stats.v3.lrs_pb2",
        "LoadStatsResponse",
    ),
    "trimtab.xds.v1.Listener": ("envoy.config.listener.v3.listener_pb2", "Listener"),
    "trimtab.xds.v1.HttpConnectionManager": (
        "envoy.extensions.filters.network.http_connection_manager.v3.http_connection_manager_pb2",
        "HttpConnectionManager",
    ),
    "trimtab.xds.v1.RouteConfiguration": ("envoy.config.route.v3.route_pb2", "RouteConfiguration"),
    "trimtab.xds.v1.Cluster": ("envoy.config.cluster.v3.cluster_pb2", "Cluster"),
    "trimtab.xds.v1.UpstreamTlsContext": (
        "envoy.extensions.transport_sockets.tls.v3.tls_pb2",
        "UpstreamTlsContext",
    ),
    "trimtab.xds.v1.HttpProtocolOptions": (
        "envoy.extensions.upstreams.http.v3.http_protocol_options_pb2",
        "HttpProtocolOptions",
    ),
    "trimtab.xds.v1.TypedStruct": ("xds.type.v3.typed_struct_pb2", "TypedStruct"),
    "trimtab.xds.v1.ExportMetricsServiceRequest": (
        "opentelemetry.proto.collector.metrics.v1.metrics_service_pb2",
        "ExportMetricsServiceRequest",
    ),
    "trimtab.xds.v1.LuaPerRoute": ("envoy.extensions.filters.http.lua.v3.lua_pb2", "LuaPerRoute"),
    "trimtab.xds.v1.PreviousPrioritiesConfig": (
        "envoy.extensions.retry.priority.previous_priorities.v3.previous_priorities_config_pb2",
        "PreviousPrioritiesConfig",
    ),
    "trimtab.xds.v1.WrrLocality": (
        "envoy.extensions.load_balancing_policies.wrr_locality.v3.wrr_locality_pb2",
        "WrrLocality",
    ),
    "trimtab.xds.v1.ClusterLoadAssignment": (
        "envoy.config.endpoint.v3.endpoint_pb2",
        "ClusterLoadAssignment",
    ),
}
SERVICES = {
    "envoy.service.discovery.v3.AggregatedDiscoveryService": "envoy.service.discovery.v3.ads_pb2",
    "envoy.service.load_stats.v3.LoadReportingService": "envoy.service.load_stats.v3.lrs_pb2",
}
PACKAGES = ("envoy.", "trimtab.xds.")


def compare(message, official, compared):
    """Yields the differences between two messages, tracking visited pairs in `compared`."""
    if (message.full_name, official.full_name) in compared:
        return
    compared.add((message.full_name, official.full_name))
    for field in message.fields:
        location = f"{message.full_name}.{field.name} = {field.number}"
        official_field = official.fields_by_number.get(field.number)
        if official_field is None:
            yield f"{location}: {official.full_name} has no such field"
            continue
        official_kind = (official_field.name, official_field.type, official_field.is_repeated)
        if (field.name, field.type, field.is_repeated) != official_kind:
            yield f"{location}: {official.full_name} has {official_field.name} there, perhaps of another type"
        elif field.message_type:
            yield from compare(field.message_type, official_field.message_type, compared)
        elif field.enum_type:
            for value in field.enum_type.values:
                official_value = official_field.enum_type.values_by_number.get(value.number)
                if official_value is None or not value.name.endswith(official_value.name):
                    if value.number != 0:
                        official_enum = official_field.enum_type.full_name
                        yield f"{location}: {official_enum} has no {value.name} = {value.number}"


def differences():
    files = descriptor_pb2.FileDescriptorSet.FromString(sys.stdin.buffer.read()).file
    pool = descriptor_pool.DescriptorPool()
    for file in files:
        pool.AddSerializedFile(file.SerializeToString())
    compared = set()
    for message_name, (module, official_name) in ROOTS.items():
        official = getattr(import_module(module), official_name).DESCRIPTOR
        yield from compare(pool.FindMessageTypeByName(message_name), official, compared)
    for name, module in SERVICES.items():
        official = import_module(module).DESCRIPTOR.services_by_name[name.rpartition(".")[2]]
        for method in pool.FindServiceByName(name).methods:
            if official.full_name != name or method.name not in official.methods_by_name:
                yield f"{name}/{method.name}: there is no such method"
    # Report messages that aren't reachable from ROOTS.
    compared_names = {message_name for message_name, _ in compared}
    for file in files:
        for message in file.message_type if file.package.startswith(PACKAGES) else ():
            if f"{file.package}.{message.name}" not in compared_names:
                yield f"{file.package}.{message.name}: not compared; name it in ROOTS"
    print(f"{len(compared_names)} messages compared", file=sys.stderr)


found = list(differences())
for difference in found:
    print(difference)
sys.exit(bool(found))
