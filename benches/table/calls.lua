-- For wrk: posts increments for some keys in turn. The arguments are the number of keys, and the body with %d for the
-- key's number. NUMBER in the path stands for that number too.
local requests, last = {}, 0

function init(args)
  for key = 1, tonumber(args[1]) do
    local path = wrk.path:gsub("NUMBER", key)
    requests[key] = wrk.format("POST", path, { ["Content-Type"] = "application/json" }, args[2]:format(key))
  end
end

function request()
  last = last % #requests + 1
  return requests[last]
end
