package trimtab;

import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import io.grpc.util.AdvancedTlsX509KeyManager;
import io.grpc.util.AdvancedTlsX509TrustManager;
import io.grpc.xds.XdsCredentialsProvider;
import java.io.File;
import java.io.IOException;
import java.security.GeneralSecurityException;
import java.util.Map;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;

/**
 * Lets grpc-java use a bootstrap file from {@code trimtab xds bootstrap --tls}. Reloads certificates every minute.
 *
 * <p>Write {@code trimtab.RegistryTls} into the resource META-INF/services/io.grpc.xds.XdsCredentialsProvider.
 */
public final class RegistryTls extends XdsCredentialsProvider {
  private static final ScheduledExecutorService TIMER = Executors.newSingleThreadScheduledExecutor(task -> {
    Thread thread = new Thread(task, "trimtab-tls");
    thread.setDaemon(true);
    return thread;
  });

  @Override
  protected ChannelCredentials newChannelCredentials(Map<String, ?> config) {
    if (config == null || !config.containsKey("certificate_file")) {
      return TlsChannelCredentials.create();
    }
    File certificate = new File((String) config.get("certificate_file"));
    File key = new File((String) config.get("private_key_file"));
    File ca = new File((String) config.get("ca_certificate_file"));
    try {
      AdvancedTlsX509KeyManager identity = new AdvancedTlsX509KeyManager();
      identity.updateIdentityCredentials(certificate, key, 1, TimeUnit.MINUTES, TIMER);
      AdvancedTlsX509TrustManager trust = AdvancedTlsX509TrustManager.newBuilder().build();
      trust.updateTrustCredentials(ca, 1, TimeUnit.MINUTES, TIMER);
      return TlsChannelCredentials.newBuilder().keyManager(identity).trustManager(trust).build();
    } catch (IOException | GeneralSecurityException e) {
      throw new IllegalStateException("cannot read " + certificate + ", " + key + " or " + ca, e);
    }
  }

  @Override
  protected String getName() {
    return "tls";
  }

  @Override
  public boolean isAvailable() {
    return true;
  }

  /** Overrides grpc-java's built-in provider (priority 5), which ignores the certificate files. */
  @Override
  public int priority() {
    return 6;
  }
}
