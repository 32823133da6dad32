-- Sets the header trimtab-bucket, by which the routes choose a release.
-- A line before this script sets HEADER or COOKIE to a name.

local BUCKET_HEADER = "trimtab-bucket"
local BUCKETS = 10000
local COOKIE_ATTRIBUTES = "; Path=/; Max-Age=31536000; HttpOnly; SameSite=Lax"

-- Jenkins's one-at-a-time hash. It needs only the 32-bit operations of LuaJIT.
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

function envoy_on_request(request)
  local headers = request:headers()
  local bucket
  if HEADER then
    local key = headers:get(HEADER)
    bucket = key and key ~= "" and bucket_of(key)
  else
    bucket = bucket_in_cookie(headers:get("cookie") or "")
    if not bucket then
      -- math.random would start with the same numbers in each thread, after each change of routes.
      bucket = bucket_of(request:timestampString(EnvoyTimestampResolution.MICROSECOND))
      request:streamInfo():dynamicMetadata():set("trimtab", "new_bucket", bucket)
    end
  end
  if bucket then
    headers:replace(BUCKET_HEADER, bucket)
  else
    headers:remove(BUCKET_HEADER)
  end
end

function envoy_on_response(response)
  local noted = response:streamInfo():dynamicMetadata():get("trimtab")
  if noted and noted.new_bucket then
    response:headers():add("set-cookie", COOKIE .. "=" .. noted.new_bucket .. COOKIE_ATTRIBUTES)
  end
end
