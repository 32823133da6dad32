-- Samples responses and compares their features with the control's usual ones. Mirrors
-- client/core/src/response_features.rs and its submodules, which explain the rules. READS_BODIES is
-- set by a prepended line. State is per worker thread.

local IDENTIFIER_BYTES_MAX, BODY_BYTES_MAX, CUT_BYTES_MAX = 40, 8192, 3
local KINDS_MAX, FEATURES_MAX, LOST_MAX, EMPTY_STREAK_MAX = 256, 64, 8, 10
local SAMPLES_MIN, SAMPLES_LEARNED, USUAL, RATE_WINDOW_SECONDS = 5, 32, 0.9, 60

local function set_of(words)
  local set = {}
  for word in words:gmatch("%S+") do set[word] = true end
  return set
end

local IGNORED_HEADERS = set_of([[accept-ranges age connection content-encoding content-length date grpc-accept-encoding
  grpc-encoding keep-alive server trailer transfer-encoding upgrade x-powered-by
  expect-ct p3p public-key-pins x-download-options x-ua-compatible x-xss-protection]])
local COOKIE_ATTRIBUTES = set_of("domain expires httponly max-age partitioned path samesite secure")
local MEDIA, SUFFIXES = set_of("image video audio font"), set_of("json html css xml")
local SCRIPTS = set_of("javascript x-javascript ecmascript")
-- Valid multibyte UTF-8 sequences (RFC 3629, section 4).
local CHARACTERS = {
  "[\194-\223][\128-\191]",
  "\224[\160-\191][\128-\191]",
  "[\225-\236\238\239][\128-\191][\128-\191]",
  "\237[\128-\159][\128-\191]",
  "\240[\144-\191][\128-\191][\128-\191]",
  "[\241-\243][\128-\191][\128-\191][\128-\191]",
  "\244[\128-\143][\128-\191][\128-\191]",
}

-- Keyed by route name, which is the service name.
local rollouts = {}

local function is_identifier(name)
  return #name <= IDENTIFIER_BYTES_MAX and name:find("^[%a_][%w._-]*$") and not name:find("%d.*%d.*%d")
end

local function is_body_feature(name)
  return name == "utf-8" or name:find("^field ") ~= nil
end

-- Features are stored as both a list and a set.
local function add(features, name)
  if not features.has[name] then features[#features + 1], features.has[name] = name, true end
end

local function family_of(media_type)
  local kind, subtype = media_type:match("^([^/]*)/(.*)")
  if not kind or MEDIA[kind] then return kind end
  if subtype == "xhtml+xml" then return "html" end
  if subtype:find("^grpc") then return nil end
  local suffix = subtype:match(".*%+(.*)") or subtype
  return SUFFIXES[suffix] and suffix or SCRIPTS[suffix] and "javascript" or kind == "text" and kind or nil
end

local function add_cookie(features, value)
  local cookie = value:match("^([%w._-]+)%s*=")
  if not (cookie and is_identifier(cookie)) then return end
  add(features, "cookie " .. cookie)
  for part in value:lower():gmatch(";([^;=]*)") do
    local attribute = part:match("^%s*([%a-]+)%s*$")
    if COOKIE_ATTRIBUTES[attribute] then add(features, "cookie " .. cookie .. " " .. attribute) end
  end
end

local function is_utf_8(text, is_complete)
  if text:find("[\128-\255]") then
    for _, character in ipairs(CHARACTERS) do text = text:gsub(character, " ") end
  end
  local invalid = text:find("[\128-\255]")
  return not invalid or not is_complete and #text - invalid < CUT_BYTES_MAX
end

-- Envoy forwards each chunk before waiting for the next.
local function add_body(features, response, family)
  local start, is_complete = "", true
  for chunk in response:bodyChunks() do
    local length = math.min(chunk:length(), BODY_BYTES_MAX - #start)
    start = start .. chunk:getBytes(0, length)
    is_complete = length == chunk:length()
    if not is_complete then break end
  end
  if is_utf_8(start, is_complete) then add(features, "utf-8") end
  features.was_read = true
  if family == "json" then
    for name in start:gmatch('"([%w._-]+)"%s*:') do
      if is_identifier(name) then add(features, "field " .. name) end
    end
    features.has_items = start:find("%[%s*{") and not features.has["field errors"]
    features.knows_fields = is_complete
  end
end

local function features_of(response)
  local headers, features = response:headers(), { has = {} }
  local media_type = (headers:get("content-type") or ""):match("^[^;%s]*"):lower()
  local family = family_of(media_type)
  if family then add(features, "type " .. family) end
  for name, value in pairs(headers) do
    if is_identifier(name) and not IGNORED_HEADERS[name] and not name:find("^x%-envoy%-") then add(features, "header " .. name) end
    if name == "set-cookie" then add_cookie(features, value) end
  end
  local encoding = headers:get("content-encoding") or headers:get("grpc-encoding") or "identity"
  features.is_compressed = encoding ~= "identity"
  if features.is_compressed then add(features, "compression") end
  local is_text = family and not MEDIA[family] and media_type ~= "text/event-stream"
  if READS_BODIES and is_text and not features.is_compressed then add_body(features, response, family) end
  return features
end

local function new_profile()
  return { samples = 0, shares = {}, names = 0 }
end

-- Counts a response and, if it's sampled, returns the state for its method and status.
local function kind_if_sampled(route, canary, key, is_canary)
  local rollout, now = rollouts[route], os.time()
  if not rollout or rollout.canary ~= canary then
    rollout = { canary = canary, kinds = {}, count = 0 }
    rollouts[route] = rollout
  end
  if not rollout.kinds[key] then
    if rollout.count == KINDS_MAX then return end
    local rates = { [false] = { requests = 0, since = now }, [true] = { requests = 0, since = now } }
    local lists = { [false] = { empty_streak = 0 }, [true] = { empty_streak = 0 } }
    rollout.kinds[key] = { rates = rates, lists = lists, headers = new_profile(), bodies = new_profile(), items = new_profile() }
    rollout.count = rollout.count + 1
  end
  local kind = rollout.kinds[key]
  local rate = kind.rates[is_canary]
  if now - rate.since >= RATE_WINDOW_SECONDS then rate.requests, rate.since = rate.requests / 2, (rate.since + now) / 2 end
  -- The clock can go backward.
  rate.requests, rate.since = rate.requests + 1, math.min(rate.since, now)
  return math.random() * rate.requests < now - rate.since + 1 and kind
end

-- Records whether a sample has list items, and returns whether it should have their fields.
local function track_lists(kind, is_canary, features)
  local own, other = kind.lists[is_canary], kind.lists[not is_canary]
  own.had_items = features.has_items
  if features.has_items then
    own.empty_streak = 0
  elseif features.knows_fields and other.had_items then
    own.empty_streak, other.had_items = own.empty_streak + 1, false
  end
  return features.has_items or own.empty_streak >= EMPTY_STREAK_MAX
end

-- Returns the body classification, followed by ",FEATURE" for each missing feature.
local function compare(kind, features, expects_items)
  local lost, has_fields = { has = {} }, false
  for _, profile in ipairs({ kind.headers, kind.bodies, kind.items }) do
    local is_expected = expects_items or profile ~= kind.items
    for name, share in pairs(profile.shares) do
      local is_field = name:find("^field ")
      local is_unknown = is_field and not features.knows_fields or name == "utf-8" and not features.was_read
      if share >= USUAL and profile.samples >= SAMPLES_MIN and not is_unknown then
        has_fields = has_fields or is_field
        if is_expected and not features.has[name] then add(lost, "," .. name) end
      end
    end
  end
  table.sort(lost)
  local body = has_fields and "fields" or features.is_compressed and "compressed" or "other"
  return body .. table.concat(lost, "", 1, math.min(#lost, LOST_MAX))
end

local function learn_profile(profile, features, for_body)
  if profile.samples == SAMPLES_LEARNED then return end
  profile.samples = profile.samples + 1
  local shares, weight = profile.shares, 1 / profile.samples
  for name, share in pairs(shares) do
    shares[name] = share + weight * ((features.has[name] and 1 or 0) - share)
    if not features.has[name] and shares[name] < 0.5 then shares[name], profile.names = nil, profile.names - 1 end
  end
  for _, name in ipairs(features) do
    if is_body_feature(name) == for_body and profile.names < FEATURES_MAX and not shares[name] then
      shares[name], profile.names = weight, profile.names + 1
    end
  end
end

local function learn(kind, features)
  learn_profile(kind.headers, features, false)
  if features.was_read then learn_profile(kind.bodies, features, true) end
  if features.has_items and kind.bodies.samples < SAMPLES_LEARNED then learn_profile(kind.items, features, true) end
end

-- The route only specifies a canary while a rollout is comparing releases.
local function sample(response, status)
  local context = response:filterContext()
  local canary = context:get("canary")
  if not canary then return end
  local stream, is_canary = response:streamInfo(), context:get("is_canary")
  local method = ((stream:dynamicMetadata():get("trimtab") or {}).method or ""):match("^[^#]*")
  local kind = kind_if_sampled(stream:routeName(), canary, status .. method, is_canary)
  if not kind then return end
  local features = features_of(response)
  local expects_items = track_lists(kind, is_canary, features)
  if kind.headers.samples >= SAMPLES_MIN then
    response:streamInfo():dynamicMetadata():set("trimtab", "sample", compare(kind, features, expects_items))
  end
  if not is_canary then learn(kind, features) end
end
