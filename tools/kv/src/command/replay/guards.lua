-- For the trial run only: tells the arguments of the two functions of C that crash or stall on some of them.
local check_unpack, check_insert = ...
local unpack, insert, type, tonumber, select = unpack, table.insert, type, tonumber, select

function _G.unpack(list, first, last)
    if first ~= nil and type(list) == 'table' then check_unpack(tonumber(first) or 1, tonumber(last) or #list) end
    return unpack(list, first, last)
end
function table.insert(list, ...)
    if select('#', ...) == 2 then check_insert(tonumber((...)) or 1) end
    return insert(list, ...)
end
