# The rules of `.ci/protos`.
version: v2
lint:
  use: [STANDARD]
  # The services are `Routing` and `Discovery`, not `RoutingService`.
  except: [SERVICE_SUFFIX]
  # Envoy defines these names.
  ignore: [envoy, trimtab/xds]
breaking:
  # The strictest rules: users generate code from these files.
  use: [FILE]
  # Those with a version such as v1alpha1.
  ignore_unstable_packages: true
