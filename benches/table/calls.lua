-- For wrk: posts increments for some keys in turn. The arguments are the number of keys, and the body with %d for the
-- key's number.
local requests, last = {}, 0

function init(args)
  for key = 1, tonumber(args[1]) do
    requests[key] = wrk.format("POST", nil, { ["Content-Type"] = "application/json" }, args[2]:format(key))
  end
end

function request()
  last = last % #requests + 1
  return requests[last]
end
