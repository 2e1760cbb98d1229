-- What is not as in plain Lua, and how a script is run. Whatever a script does to its globals, this keeps its own.
local command, charge, is_over, draw = ...
local next, type, tostring, pcall, error, unpack, select = next, type, tostring, pcall, error, unpack, select
local sort, concat, insert, remove, maxn = table.sort, table.concat, table.insert, table.remove, table.maxn
local rep, gsub, floor = string.rep, string.gsub, math.floor
local plain = { number = true, string = true, boolean = true }

-- Tables lie in memory in an order of their own on each node: nothing may depend on it.
local function is_before(one, other)
    local of_one, of_other = type(one), type(other)
    if of_one ~= of_other then return of_one < of_other end
    if of_one == 'boolean' then return other and not one end
    return one < other
end
local function keys_of(from)
    local keys, count = {}, 0
    for key in next, from do
        if not plain[type(key)] then error('only numbers, texts and booleans may be keys here', 3) end
        count = count + 1
        keys[count] = key
    end
    charge(20 * count)
    sort(keys, is_before)
    return keys, count
end
function _G.next(from, key)
    if key ~= nil then error('go through a table with pairs', 2) end
    if next(from) == nil then return nil end
    local first = keys_of(from)[1]
    return first, from[first]
end
function pairs(from)
    local keys, count = keys_of(from)
    local place = 0
    return function()
        while place < count do
            place = place + 1
            local value = from[keys[place]]
            if value ~= nil then return keys[place], value end
        end
    end, from, nil
end
function _G.tostring(value)
    local kind = type(value)
    if plain[kind] or value == nil then return tostring(value) end
    return kind
end
function _G.pcall(run, ...)
    local told = { pcall(run, ...) }
    if is_over() then error('it takes too long', 0) end
    return unpack(told, 1, maxn(told))
end

-- These may take long for a single instruction.
function string.rep(text, count)
    text = tostring(text)
    if text == '' then return '' end
    charge(#text * count / 100)
    return rep(text, count)
end
local function bounded(run)
    return function(text, pattern, ...)
        text, pattern = tostring(text), tostring(pattern)
        local _, repeated = gsub(pattern, '[*+?%-]', '')
        local _, balanced = gsub(pattern, '%%b', '')
        repeated = repeated + balanced
        -- Deeper ones may need more stack than there is.
        if repeated > 30 then error('a pattern may have 30 repetitions', 2) end
        local steps = #pattern
        for place = 1, repeated + 1 do steps = steps * (#text + place) / place end
        charge(steps / 100)
        return run(text, pattern, ...)
    end
end
local find, bounded_find = string.find, bounded(string.find)
function string.find(text, pattern, from, is_plain)
    if not is_plain then return bounded_find(text, pattern, from) end
    charge(#tostring(text) * #tostring(pattern) / 100)
    return find(text, pattern, from, true)
end
string.match, string.gmatch, string.gsub = bounded(string.match), bounded(string.gmatch), bounded(gsub)
function table.sort(list, ...)
    charge(20 * #list)
    return sort(list, ...)
end
function table.concat(list, ...)
    charge(#list)
    return concat(list, ...)
end
function table.insert(list, ...)
    if select('#', ...) > 1 then charge(#list) end
    return insert(list, ...)
end
function table.remove(list, ...)
    if select('#', ...) > 0 then charge(#list) end
    return remove(list, ...)
end

function math.random(low, high)
    local chance = draw()
    if not low then return chance end
    if not high then low, high = 1, low end
    return low + floor(chance * (high - low + 1))
end
function math.randomseed() end

redis.pcall = command
function redis.call(...)
    local told = command(...)
    if type(told) == 'table' and told.err then error(told, 0) end
    return told
end
function redis.error_reply(text) return { err = text } end
function redis.status_reply(text) return { ok = text } end
function redis.log() end

table.foreach, table.foreachi, string.gfind, string.dump = nil, nil, nil, nil
coroutine, xpcall, print, dofile, loadfile, load, loadstring = nil, nil, nil, nil, nil, nil, nil
collectgarbage, gcinfo, newproxy, getfenv, setfenv = nil, nil, nil, nil, nil

-- Runs a script. An error that is a table with the text `err`, such as a command's, is the reply.
return function(script)
    local told = { pcall(script) }
    if is_over() then error('it takes too long', 0) end
    if told[1] then return told[2] end
    local why = told[2]
    if type(why) == 'table' and type(why.err) == 'string' then return why end
    if type(why) == 'string' then error(why, 0) end
    error('an error that is no text', 0)
end
