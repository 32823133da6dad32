# Added to a gateway's Envoy configuration by gateway.metrics. Serves Envoy's standard metrics
# without exposing the rest of its admin interface.
static_resources:
  listeners:
    - name: metrics
      address: { socket_address: { address: 0.0.0.0, port_value: 9902 } }
      filter_chains:
        - filters:
            - name: http
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: metrics
                http_filters:
                  - name: router
                    typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }
                route_config:
                  virtual_hosts:
                    - name: metrics
                      domains: ["*"]
                      routes:
                        - match: { path: /metrics }
                          route:
                            cluster: admin
                            # Leaves out the high-cardinality statistics meant for the registry.
                            prefix_rewrite: /stats/prometheus?usedonly&filter=^(cluster|http|listener|server)[.]
  clusters:
    - name: admin
      load_assignment:
        cluster_name: admin
        endpoints: [{ lb_endpoints: [{ endpoint: { address: { pipe: { path: /run/envoy/admin.sock } } } }] }]
