// A stock Spring Cloud application that acts as both an instance and a caller.
package shop;

import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.loadbalancer.DeferringLoadBalancerInterceptor;
import org.springframework.context.annotation.Bean;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;

@SpringBootApplication
@RestController
public class Shop {
  @Value("${shop.name}")
  String name;

  /** Fraction of requests that fail. */
  @Value("${shop.failures:0}")
  double failures;

  final RestClient client;

  Shop(DeferringLoadBalancerInterceptor balancer) {
    client = RestClient.builder().requestInterceptor(balancer).build();
  }

  /** Required by the load balancer's `health-check` configuration. */
  @Bean
  static RestClient probes() {
    return RestClient.create();
  }

  @GetMapping("/name")
  ResponseEntity<String> name() {
    return ResponseEntity.status(Math.random() < failures ? 500 : 200).body(name);
  }

  /** Calls a service and returns the instance name or error for each request, one per line. */
  @GetMapping("/call/{service}/{count}")
  String call(@PathVariable String service, @PathVariable int count) {
    var lines = new StringBuilder();
    for (int call = 0; call < count; call++) {
      try {
        lines.append(client.get().uri("http://" + service + "/name").retrieve().body(String.class));
      } catch (RuntimeException error) {
        lines.append(error);
      }
      lines.append('\n');
    }
    return lines.toString();
  }

  public static void main(String[] arguments) {
    SpringApplication.run(Shop.class, arguments);
  }
}
