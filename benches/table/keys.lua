-- For wrk: reads or writes 10,000 keys in turn, with JSON values of 100 bytes. The method is the argument.
local requests, last = {}, 0

function init(args)
  local body = args[1] == "PUT" and '"' .. string.rep("v", 98) .. '"' or nil
  for key = 1, 10000 do
    requests[key] = wrk.format(args[1], "/v1/keys/key-" .. key, { ["Content-Type"] = body and "application/json" }, body)
  end
end

function request()
  last = last % #requests + 1
  return requests[last]
end
