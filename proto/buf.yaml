# Used by `.ci/protos`.
version: v2
lint:
  use: [STANDARD]
  # The services are `Routing` and `Discovery`, not `RoutingService`.
  except: [SERVICE_SUFFIX]
  # Envoy defines these names.
  ignore: [envoy, trimtab/xds]
breaking:
  # Replicas exchange beta messages during an upgrade, so even those must stay wire-compatible.
  # `.ci/protos` also applies the strictest rules, FILE, to the stable API.
  use: [WIRE, RPC_NO_DELETE, PACKAGE_SERVICE_NO_DELETE]
  ignore_only:
    RPC_NO_DELETE: [trimtab/v1]
    PACKAGE_SERVICE_NO_DELETE: [trimtab/v1]
  # Packages with a version such as v1alpha1.
  ignore_unstable_packages: true
