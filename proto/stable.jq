# Reads the "Stability:" comments in a buf image, for .ci/protos.

# The paths of the messages, fields, services and methods that are marked with this level.
def marked($level):
  .file | to_entries[] | ["file", .key] as $file
  | .value.sourceCodeInfo.location[]?
  | select(.leadingComments // "" | contains("Stability: \($level)."))
  | .path
  # The numbers are field numbers in descriptor.proto.
  | $file + (
      if length == 2 and .[0] == 4 then ["messageType", .[1]]
      elif length == 4 and .[0] == 4 and .[2] == 2 then ["messageType", .[1], "field", .[3]]
      elif length == 2 and .[0] == 6 then ["service", .[1]]
      elif length == 4 and .[0] == 6 and .[2] == 2 then ["service", .[1], "method", .[3]]
      else error("only services, methods, top-level messages and their fields can be marked")
      end
    );

def stable_names: marked("stable") as $path | "\(getpath($path[:2]).package).\(getpath($path).name)";

def without_beta: delpaths([marked("beta")]) | del(.file[].sourceCodeInfo);

def field_count: [.file[] | select(.package == "trimtab.v1") | .messageType[]?.field[]?] | length;
