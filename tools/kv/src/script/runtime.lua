-- Redis's script environment, and guards for the C functions that no hook can interrupt.
local command, check, explain, note_line, search, replace, draw = ...
local type, tonumber, pcall, xpcall, error, unpack, select = type, tonumber, pcall, xpcall, error, unpack, select
local sort, concat, insert, remove = table.sort, table.concat, table.insert, table.remove
local rep, sub, floor, resume = string.rep, string.sub, math.floor, coroutine.resume
-- No larger table fits into memory, but `#` of a table with holes can report a larger length.
local ELEMENTS_MAX = 2 ^ 22

-- `load` with a reader frees what the parser uses (CVE-2025-49844), and all of these take bytecode, which Lua does not check.
load, loadstring, loadfile, dofile, string.dump = nil, nil, nil, nil, nil
print, newproxy, getfenv, setfenv, string.gfind = nil, nil, nil, nil, nil

-- Rethrows if the script must stop, so that it cannot catch that error.
local function caught(is_done, ...)
    if is_done then return true, ... end
    local why = explain((...)) or (...)
    check()
    return false, why
end
local function as_text(is_done, ...)
    if is_done then return true, ... end
    local why = ...
    return false, type(why) == 'table' and type(why.err) == 'string' and why.err or why
end
function _G.pcall(...) return as_text(caught(pcall(...))) end
-- The handler runs after the error: within it, hooks may be off.
local function handled(handler, is_done, ...)
    if is_done then return true, ... end
    return false, (select(2, caught(pcall(handler, ...))))
end
function _G.xpcall(run, handler) return handled(handler, caught(pcall(run))) end
function coroutine.resume(...) return caught(resume(...)) end

local function is_index(number) return number > -2 ^ 31 and number < 2 ^ 31 end
local function length(list) return type(list) == 'table' and #list or 0 end
function _G.unpack(list, first, last)
    -- CVE-2025-46817: the count overflows.
    local from, to = tonumber(first) or 1, tonumber(last) or length(list)
    if not (is_index(from) and is_index(to) and to - from < ELEMENTS_MAX) then error('too many results to unpack', 2) end
    return unpack(list, first, last)
end
local function check_moves(list, position)
    position = tonumber(position) or 1
    if not (is_index(position) and length(list) - position < ELEMENTS_MAX) then error('position out of bounds', 3) end
end
function table.insert(list, ...)
    if select('#', ...) == 2 then check_moves(list, (...)) end
    return insert(list, ...)
end
function table.remove(list, position)
    if position ~= nil then check_moves(list, position) end
    return remove(list, position)
end
function table.sort(list, is_before)
    if length(list) < 32 then return sort(list, is_before) end
    -- A comparison in Lua can be interrupted.
    if is_before == nil then return sort(list, function(one, other) return one < other end) end
    return sort(list, function(one, other) return (is_before(one, other)) end)
end
function string.rep(text, count)
    if text == '' then return '' end
    return rep(text, count)
end

-- `search` returns where a match begins and ends, and its captures.
local function captures(text, first, last, ...)
    if not first then return nil end
    if ... then return ... end
    return sub(text, first, last)
end
function string.find(text, pattern, from, is_plain) return search(text, pattern, from, is_plain and 'plain' or 'find') end
function string.match(text, pattern, from) return captures(text, search(text, pattern, from, 'match')) end
function string.gmatch(text, pattern)
    local from, size = 1, #sub(text, 1)
    local function advance(first, last, ...)
        from = not first and size + 2 or last < first and first + 1 or last + 1
        return captures(text, first, last, ...)
    end
    return function()
        if from <= size + 1 then return advance(search(text, pattern, from, 'gmatch')) end
    end
end
function string.gsub(text, pattern, with, most)
    local kind = type(with)
    if kind ~= 'function' and kind ~= 'table' then return replace(text, pattern, with, most) end
    local parts, count, copied, from, size = {}, 0, 0, 1, #sub(text, 1)
    local function one(first, last, ...)
        if not first then return false end
        local new
        if kind == 'table' then new = with[captures(text, first, last, ...)] else new = with(captures(text, first, last, ...)) end
        if new then
            if type(new) ~= 'string' and type(new) ~= 'number' then error('invalid replacement value (a ' .. type(new) .. ')', 3) end
            parts[#parts + 1] = sub(text, copied + 1, first - 1) .. new
            copied = last
        end
        count, from = count + 1, last < first and first + 1 or last + 1
        return sub(pattern, 1, 1) ~= '^'
    end
    most = tonumber(most) or size + 1
    while count < most and from <= size + 1 and one(search(text, pattern, from, 'match')) do end
    parts[#parts + 1] = sub(text, copied + 1)
    return concat(parts), count
end

-- Replaces the C generator, which the whole process shares.
function math.random(low, high)
    local chance = draw()
    if not low then return chance end
    if not high then low, high = 1, low end
    low, high = floor(low), floor(high)
    if high < low then error("bad argument to 'random' (interval is empty)", 2) end
    return low + floor(chance * (high - low + 1))
end
function math.randomseed(seed) draw(seed + 0) end

function redis.pcall(...) return (command({ ... }, select('#', ...))) end
function redis.call(...)
    local reply, is_error = command({ ... }, select('#', ...))
    if is_error then error(reply, 0) end
    return reply
end
function redis.error_reply(text) return { err = search(text, ' ', 1, 'plain') and text or 'ERR ' .. text } end
function redis.status_reply(text) return { ok = text } end
function redis.replicate_commands() return true end
function redis.log() end
function redis.setresp(version) if version ~= 2 then error('scripts speak only RESP2', 2) end end
redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3

-- Reading an undefined global is an error. Unlike in Redis, a script may define globals, also with the value nil.
local assigned, rawset, tostring = {}, rawset, tostring
setmetatable(_G, {
    __newindex = function(globals, name, value)
        rawset(globals, name, value)
        assigned[name] = true
    end,
    __index = function(_, name)
        if not assigned[name] then error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2) end
    end,
})

-- Returns whether the script succeeded, and its result or error.
return function(script)
    local is_done, result = xpcall(script, function(why) note_line() return why end)
    return is_done, result
end
