-- Sets the trimtab-bucket header, which routes use to select a release. A prepended line sets
-- either HEADER or COOKIE.

local BUCKET_HEADER = "trimtab-bucket"
local BUCKETS = 10000
local COOKIE_ATTRIBUTES = "; Path=/; Max-Age=31536000; HttpOnly; SameSite="
-- In shared caches, these take precedence over Cache-Control.
local CDN_HEADERS = { "cdn-cache-control", "surrogate-control", "x-accel-expires" }

-- Jenkins one-at-a-time hash, which only needs LuaJIT's 32-bit operations.
local function bucket_of(key)
  local hash = 0
  for index = 1, #key do
    hash = bit.tobit(hash + key:byte(index))
    hash = bit.tobit(hash + bit.lshift(hash, 10))
    hash = bit.bxor(hash, bit.rshift(hash, 6))
  end
  hash = bit.tobit(hash + bit.lshift(hash, 3))
  hash = bit.bxor(hash, bit.rshift(hash, 11))
  hash = bit.tobit(hash + bit.lshift(hash, 15))
  return tostring(hash % 2 ^ 32 % BUCKETS)
end

local function bucket_in_cookie(cookies)
  for cookie in cookies:gmatch("[^;,%s]+") do
    local name, bucket = cookie:match("^([^=]+)=(%d%d?%d?%d?)$")
    if name == COOKIE then
      return bucket
    end
  end
end

-- Browsers may omit the cookie from cross-site requests, and setting a new one would overwrite it.
local function may_withhold_cookie(headers)
  local site, origin = headers:get("sec-fetch-site"), headers:get("origin")
  if site then
    return site == "cross-site" and not (headers:get(":method") == "GET" and headers:get("sec-fetch-dest") == "document")
  end
  -- Browsers send Sec-Fetch-Site only with HTTPS.
  return origin and origin:match("://(.*)") ~= headers:get(":authority")
end

-- Whether the instance asks shared caches to store the response.
local function is_for_shared_caches(headers, control)
  for _, name in ipairs(CDN_HEADERS) do
    if (headers:get(name) or ""):find("[1-9]") then return true end
  end
  if control:find("private") or control:find("no%-store") or control:find("no%-cache") then return false end
  local seconds = control:match("s%-maxage=(%d+)") or control:match("max%-age=(%d+)")
  if seconds then return tonumber(seconds) > 0 end
  return control:find("public") or (headers:get("expires") or ""):find("2%d%d%d")
end

function envoy_on_request(request)
  local headers = request:headers()
  local bucket
  if HEADER then
    local key = headers:get(HEADER)
    bucket = key and key ~= "" and bucket_of(key)
  else
    bucket = bucket_in_cookie(headers:get("cookie") or "")
    if not bucket then
      -- math.random would replay the same sequence in every thread after each route change.
      bucket = bucket_of(request:timestampString(EnvoyTimestampResolution.MICROSECOND))
      if not may_withhold_cookie(headers) then
        -- SameSite=None includes the cookie in cross-site POSTs, but requires HTTPS.
        local same_site = headers:get("x-forwarded-proto") == "https" and "None; Secure" or "Lax"
        local cookie = COOKIE .. "=" .. bucket .. COOKIE_ATTRIBUTES .. same_site
        request:streamInfo():dynamicMetadata():set("trimtab", "new_cookie", cookie)
      end
    end
  end
  if bucket then
    headers:replace(BUCKET_HEADER, bucket)
  else
    headers:remove(BUCKET_HEADER)
  end
end

function envoy_on_response(response)
  local metadata = response:streamInfo():dynamicMetadata():get("trimtab")
  if not (metadata and metadata.new_cookie) then return end
  local headers = response:headers()
  local control = (headers:get("cache-control") or ""):lower()
  -- A shared cache would hand the same bucket to every user.
  if is_for_shared_caches(headers, control) then return end
  if not control:find("private") and not control:find("no%-store") then
    local private, replaced = control:gsub("public", "private")
    headers:replace("cache-control", replaced > 0 and private or control == "" and "private" or "private, " .. control)
  end
  headers:add("set-cookie", metadata.new_cookie)
end
