package redis

import (
	"fmt"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
)

// plan is a parsed command.
type plan struct {
	actions []*pb.Action
	// reply writes the reply once all actions have an outcome. It runs after the replies of all earlier commands.
	reply replyFunc
	// onError, if set, replaces the usual reply to a failed call.
	onError func(*writer, error)
	// isAtomic makes the actions one transaction.
	isAtomic bool
	// isBarrier makes the command finish before the next one is parsed.
	isBarrier bool
}

type replyFunc func(*writer, results)

// results has one outcome for each action of a plan.
type results struct {
	outcomes []*pb.Outcome
	now      int64 // Unix time in milliseconds
}

func failure(err error) plan {
	return plan{reply: func(w *writer, _ results) { w.fail(errorText(err)) }}
}

func replyOK(w *writer, _ results) { w.status("OK") }

// multiRule says what happens to a command between MULTI and EXEC.
type multiRule uint8

const (
	queued multiRule = iota
	immediate
	forbidden
)

// keyLayout says which arguments of a command are keys, as in the reply to COMMAND. A negative last counts from the end.
type keyLayout struct{ first, last, step int }

var (
	oneKey        = keyLayout{1, 1, 1}
	allKeys       = keyLayout{1, -1, 1}
	keysAndValues = keyLayout{1, -1, 2}
)

// planFunc parses a command's arguments, which begin with its name and have the right number.
type planFunc func(c *conn, args [][]byte) (plan, error)

// command describes a command, or a subcommand with a name such as "client|id".
type command struct {
	name string
	// arity is the number of arguments, including the name. If it is negative, its absolute value is the minimum.
	arity      int
	keys       keyLayout
	writes     bool
	beforeAuth bool
	inMulti    multiRule
	// hasSubcommands is true if the second argument selects another command.
	hasSubcommands bool
	plan           planFunc
}

// commands lists all commands, and commandsByName indexes them. init fills them, because COMMAND refers to them.
var (
	commands       []command
	commandsByName = make(map[string]*command)
)

func init() {
	commands = []command{
		{name: "get", arity: 2, keys: oneKey, plan: planGet},
		{name: "mget", arity: -2, keys: allKeys, plan: planMGet},
		{name: "strlen", arity: 2, keys: oneKey, plan: forEachKey(pb.Action_READ, replyLength)},
		{name: "getex", arity: -2, keys: oneKey, writes: true, plan: planGetEx},
		{name: "getdel", arity: 2, keys: oneKey, writes: true, plan: planGetDel},
		{name: "set", arity: -3, keys: oneKey, writes: true, plan: planSet},
		{name: "setex", arity: 4, keys: oneKey, writes: true, plan: planSetEx(inSeconds)},
		{name: "psetex", arity: 4, keys: oneKey, writes: true, plan: planSetEx(inMillis)},
		{name: "setnx", arity: 3, keys: oneKey, writes: true, plan: planSetNX},
		{name: "mset", arity: -3, keys: keysAndValues, writes: true, plan: planMSet},
		{name: "incr", arity: 2, keys: oneKey, writes: true, plan: planIncrement(1)},
		{name: "incrby", arity: 3, keys: oneKey, writes: true, plan: planIncrement(1)},
		{name: "decr", arity: 2, keys: oneKey, writes: true, plan: planIncrement(-1)},
		{name: "decrby", arity: 3, keys: oneKey, writes: true, plan: planIncrement(-1)},
		{name: "delifeq", arity: 3, keys: oneKey, writes: true, plan: planDelIfEq},

		{name: "del", arity: -2, keys: allKeys, writes: true, plan: forEachKey(pb.Action_DELETE, replyApplied)},
		{name: "unlink", arity: -2, keys: allKeys, writes: true, plan: forEachKey(pb.Action_DELETE, replyApplied)},
		{name: "exists", arity: -2, keys: allKeys, plan: forEachKey(pb.Action_READ, replyExisted)},
		{name: "type", arity: 2, keys: oneKey, plan: forEachKey(pb.Action_READ, replyType)},
		{name: "ttl", arity: 2, keys: oneKey, plan: forEachKey(pb.Action_READ, replyTTL(1000))},
		{name: "pttl", arity: 2, keys: oneKey, plan: forEachKey(pb.Action_READ, replyTTL(1))},
		{name: "expire", arity: -3, keys: oneKey, writes: true, plan: planExpire(inSeconds)},
		{name: "pexpire", arity: -3, keys: oneKey, writes: true, plan: planExpire(inMillis)},
		{name: "expireat", arity: -3, keys: oneKey, writes: true, plan: planExpire(atSeconds)},
		{name: "pexpireat", arity: -3, keys: oneKey, writes: true, plan: planExpire(atMillis)},
		{name: "persist", arity: 2, keys: oneKey, writes: true, plan: planPersist},
		{name: "scan", arity: -2, inMulti: forbidden, plan: planScan},

		{name: "multi", arity: 1, inMulti: forbidden, plan: planMulti},
		{name: "exec", arity: 1, inMulti: immediate, plan: planExec},
		{name: "discard", arity: 1, inMulti: immediate, plan: planDiscard},

		{name: "hello", arity: -1, beforeAuth: true, inMulti: forbidden, plan: planHello},
		{name: "auth", arity: -2, beforeAuth: true, inMulti: forbidden, plan: planAuth},
		{name: "quit", arity: -1, beforeAuth: true, inMulti: immediate, plan: planQuit},
		{name: "select", arity: 2, plan: planSelect},
		{name: "ping", arity: -1, plan: planPing},
		{name: "echo", arity: 2, plan: planPing},
		{name: "time", arity: 1, plan: planTime},
		{name: "info", arity: -1, plan: planInfo},
		{name: "client", arity: -2, hasSubcommands: true},
		{name: "client|id", arity: 2, plan: planClientID},
		{name: "client|getname", arity: 2, plan: planGetName},
		{name: "client|setname", arity: 3, plan: planSetName},
		{name: "client|setinfo", arity: 4, plan: planSetInfo},
		{name: "command", arity: -1, hasSubcommands: true, plan: planCommandInfo},
		{name: "command|info", arity: -2, plan: planCommandInfo},
		{name: "command|count", arity: 2, plan: planCommandCount},
		{name: "command|docs", arity: -2, plan: planCommandDocs},
	}

	for i := range commands {
		commandsByName[commands[i].name] = &commands[i]
	}
}

func (cmd *command) isSubcommand() bool { return strings.Contains(cmd.name, "|") }

// lookUp returns the command that args name. If only the number of arguments is wrong, it returns the command with the error.
func lookUp(args [][]byte) (*command, error) {
	cmd := commandsByName[lower(args[0])]
	if cmd == nil || cmd.isSubcommand() {
		return nil, unknownCommand(args)
	}

	if parent := cmd.name; cmd.hasSubcommands && len(args) > 1 {
		if cmd = commandsByName[parent+"|"+lower(args[1])]; cmd == nil {
			return nil, errorf("ERR unknown subcommand '%s'. Try %s HELP.", quoted(args[1], maxQuotedBytes), strings.ToUpper(parent))
		}
	}

	if len(args) != cmd.arity && (cmd.arity > 0 || len(args) < -cmd.arity) {
		return cmd, arityError(cmd.name)
	}
	return cmd, nil
}

// maxQuotedBytes is how much of the client's input an error repeats.
const maxQuotedBytes = 128

// quoted returns the start of an argument for an error. Like Redis, it stops at a NUL.
func quoted(arg []byte, limit int) []byte {
	if end := slices.Index(arg, 0); end >= 0 {
		limit = min(limit, end)
	}
	return arg[:min(len(arg), limit)]
}

func unknownCommand(args [][]byte) error {
	var list []byte
	for _, arg := range args[1:] {
		if len(list) >= maxQuotedBytes {
			break
		}
		list = fmt.Appendf(list, "'%s' ", quoted(arg, maxQuotedBytes-len(list)))
	}
	return errorf("ERR unknown command '%s', with args beginning with: %s", quoted(args[0], maxQuotedBytes), list)
}

func (cmd *command) checkKeys(args [][]byte) error {
	last := cmd.keys.last
	if last < 0 {
		last += len(args)
	}

	for i := cmd.keys.first; i > 0 && i <= last; i += cmd.keys.step {
		if len(args[i]) > pb.MaxKeyBytes {
			return errorf("ERR key exceeds maximum allowed size (%d bytes)", pb.MaxKeyBytes)
		}
	}
	return nil
}
