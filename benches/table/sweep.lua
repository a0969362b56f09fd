-- For wrk: posts calls for many keys in turn. The arguments are the number of keys, and the number of the first one.
local keys, next_key

function init(args)
  keys, next_key = tonumber(args[1]), tonumber(args[2])
end

function request()
  local body = ('{"key":"key-%d"}'):format(next_key % keys)
  next_key = next_key + 1

  return wrk.format("POST", wrk.path, { ["Content-Type"] = "application/json" }, body)
end
