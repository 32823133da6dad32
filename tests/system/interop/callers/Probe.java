import com.google.gson.Gson;
import com.google.protobuf.Empty;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.xds.XdsChannelCredentials;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.concurrent.TimeUnit;

/**
 * Starts an RPC for each JSON line on stdin and prints each result as a JSON line.
 *
 * <p>usage: Probe TARGET
 */
public final class Probe {
  private static final String METHOD = "/trimtab.demo.v1.Catalog/GetItem";
  private static final int REQUEST_SECONDS_MAX = 50;
  private static final Gson JSON = new Gson();

  /** As in probe.rs. */
  record Request(String[][] headers, String path) {}

  /** As in requests.rs. */
  record Call(double started_at, String release, String instance, String error) {}

  public static void main(String[] args) {
    var credentials = XdsChannelCredentials.create(InsecureChannelCredentials.create());
    var channel = Grpc.newChannelBuilder(args[0], credentials).idleTimeout(365, TimeUnit.DAYS).build();
    channel.getState(true);
    var lines = new BufferedReader(new InputStreamReader(System.in)).lines();
    lines.forEach(line -> begin(channel, JSON.fromJson(line, Request.class)));
  }

  private static void begin(Channel channel, Request request) {
    double started_at = System.currentTimeMillis() / 1000.0;
    var empty = ProtoUtils.marshaller(Empty.getDefaultInstance());
    var method = MethodDescriptor.newBuilder(empty, empty)
        .setType(MethodDescriptor.MethodType.UNARY)
        .setFullMethodName((request.path() == null ? METHOD : request.path()).substring(1))
        .build();
    var sent = new Metadata();
    for (String[] header : request.headers()) {
      sent.put(key(header[0]), header[1]);
    }
    var call = channel.newCall(method, CallOptions.DEFAULT.withDeadlineAfter(REQUEST_SECONDS_MAX, TimeUnit.SECONDS));
    call.start(new ClientCall.Listener<>() {
      private final Metadata received = new Metadata();

      @Override
      public void onHeaders(Metadata headers) {
        received.merge(headers);
      }

      @Override
      public void onClose(Status status, Metadata trailers) {
        received.merge(trailers);
        String error = status.isOk() ? null : status.getCode() + ": " + status.getDescription() + ": " + status.getCause();
        var ended = new Call(started_at, received.get(key("demo-release")), received.get(key("demo-instance")), error);
        System.out.println(JSON.toJson(ended));
      }
    }, sent);
    call.request(1);
    call.sendMessage(Empty.getDefaultInstance());
    call.halfClose();
  }

  private static Metadata.Key<String> key(String name) {
    return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
  }
}
