-- Computes values that the access loggers can't read directly and stores them in dynamic metadata.
-- method.lua and response_features.lua are prepended to this script. Bodies are never buffered.

-- A multiple of 4, to stay aligned with Base64 groups.
local TAIL_BYTES = 4096
local BASE64 = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"

local function decode(group)
  local bits = 0
  for index = 1, 4 do
    bits = bits * 64 + (BASE64:find(group:sub(index, index), 1, true) or 1) - 1
  end
  local bytes = string.char(bit.rshift(bits, 16), bit.rshift(bits, 8) % 256, bits % 256)
  return bytes:sub(1, #group:match("^[^=]*") - 1)
end

-- Marks a response as gRPC. gRPC-Web may put the status in the body's last frame.
local function mark_grpc(response, kind)
  local headers = response:headers()
  local is_web = kind:find("^application/grpc%-web")
  local status = is_web and (headers:get("grpc-status") or ""):match("^%d%d?$")
  if is_web and not status then
    local tail = ""
    for chunk in response:bodyChunks() do
      local length = math.min(chunk:length(), TAIL_BYTES)
      tail = (tail .. chunk:getBytes(chunk:length() - length, length)):sub(-TAIL_BYTES)
    end
    if kind:find("^application/grpc%-web%-text") then tail = tail:gsub("....", decode) end
    status = (tail:match("^.*\128%z%z..(.*)") or ""):lower():match("grpc%-status: ?(%d%d?)")
  end
  response:streamInfo():dynamicMetadata():set("trimtab", "grpc", "=" .. (status or ""))
end

function envoy_on_request(request)
  local headers, stream = request:headers(), request:streamInfo()
  local set = (headers:get("trimtab-bucket") or ""):match("^%d*(%d)$")
  stream:dynamicMetadata():set("trimtab", "method", method_of(headers, stream) .. "#" .. (set or ""))
end

function envoy_on_response(response)
  local headers = response:headers()
  local kind, status = headers:get("content-type") or "", headers:get(":status")
  if status == "404" then on_not_found(response:streamInfo()) end
  -- A gRPC status in the headers means an error or a response with no messages.
  if status:find("^[23]") and not headers:get("grpc-status") then sample(response, status) end
  if kind:find("^application/grpc") then mark_grpc(response, kind) end
end
