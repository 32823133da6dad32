-- Derives a request's method name for statistics. Must match proto/src/requests/method.rs.
--
-- Each name creates a series in Envoy, and paths are caller-controlled. To bound cardinality, names
-- are only tracked from their second request and are capped per service. State is per worker
-- thread.

local SEGMENTS_MAX, SEGMENT_BYTES_MAX, NAME_BYTES_MAX = 4, 32, 100
local NAMES_MAX, CANDIDATES_MAX, PERIOD_SECONDS = 64, 500, 300
local services = {}

local function name_of(headers)
  local path = (headers:get(":path") or ""):match("^[^?]*")
  if (headers:get("content-type") or ""):find("^application/grpc") then
    return path:match("^/[%w._/-]*$")
  end
  local route, segments = "", 0
  for segment in path:gmatch("[^/]+") do
    local is_name = #segment <= SEGMENT_BYTES_MAX and segment:find("^%a[%w._-]*$") and not segment:find("%d.*%d.*%d")
    route, segments = route .. "/" .. (is_name and segment or "*"), segments + 1
    if segments == SEGMENTS_MAX then break end
  end
  local verb = headers:get(":method"):match("^%u+$")
  return verb and verb .. " " .. (segments > 0 and route or "/")
end

-- Evicts the less frequently used half of the names.
local function evict_rare_names(service)
  local requests, names = service.requests, {}
  for name in pairs(requests) do names[#names + 1] = name end
  table.sort(names, function(a, b) return requests[a] > requests[b] end)
  for rank, name in ipairs(names) do
    requests[name] = rank <= NAMES_MAX / 2 and requests[name] / 2 or nil
  end
  service.names, service.full_until = NAMES_MAX / 2, os.time() + PERIOD_SECONDS
end

local function admit(service, name)
  if service.requests[name] then
    service.requests[name] = service.requests[name] + 1
  elseif not service.seen[name] then
    if service.candidates == CANDIDATES_MAX then service.seen, service.candidates = {}, 0 end
    service.seen[name], service.candidates = true, service.candidates + 1
  else
    if service.names == NAMES_MAX and os.time() >= service.full_until then evict_rare_names(service) end
    if service.names < NAMES_MAX then service.requests[name], service.names = 2, service.names + 1 end
  end
  return service.requests[name]
end

-- Returns the name under which the request is counted.
local function method_of(headers, stream)
  local name, route = name_of(headers), stream:routeName()
  if not name or #name > NAME_BYTES_MAX then return "other" end
  services[route] = services[route] or { requests = {}, names = 0, seen = {}, candidates = 0, full_until = 0 }
  if admit(services[route], name) then return name end
  stream:dynamicMetadata():set("trimtab", "candidate", name)
  return "other"
end

-- Keep scanners that probe nonexistent paths from crowding out real methods.
local function on_not_found(stream)
  local name, service = (stream:dynamicMetadata():get("trimtab") or {}).candidate, services[stream:routeName()]
  if name and service and service.seen[name] then
    service.seen[name], service.candidates = nil, service.candidates - 1
  end
end
