package redis

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	state "github.com/holdfastdb/holdfast/fsm/types/kv"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file has the commands without keys. Most take effect when their reply is written, and so in the order of the commands, and in a
// transaction only if it succeeds.

// redisVersion is what the server claims to be. Clients choose their commands by it: Rails uses EXPIRE NX from version 7.
const redisVersion = "7.2.4"

// maxNameBytes limits the name that a connection keeps.
const maxNameBytes = 1 << 10

// local returns the plan of a command that needs no shard.
func local(reply func(*writer)) (plan, error) {
	return plan{reply: func(w *writer, _ results) { reply(w) }}, nil
}

// planAuth ignores the user name, because an API key identifies its principal.
func planAuth(c *conn, args [][]byte) (plan, error) {
	if len(args) > 3 {
		return plan{}, errSyntax
	}
	return plan{reply: replyOK}, c.authenticate(string(args[len(args)-1]))
}

func planHello(c *conn, args [][]byte) (plan, error) {
	var version int64 // 0 keeps the current one
	if len(args) > 1 {
		var ok bool
		if version, ok = state.ParseInteger(args[1]); !ok {
			return plan{}, replyError("ERR Protocol version is not an integer or out of range")
		}
		if version != 2 && version != 3 {
			return plan{}, replyError("NOPROTO unsupported protocol version")
		}
	}

	var password, name []byte
	for options := args[min(len(args), 2):]; len(options) > 0; {
		switch {
		case is(options[0], "auth") && len(options) > 2:
			password = options[2]
			options = options[3:]
		case is(options[0], "setname") && len(options) > 1:
			name = options[1]
			options = options[2:]
			if err := checkName("Client names", name); err != nil {
				return plan{}, err
			}
		default:
			return plan{}, errorf("ERR Syntax error in HELLO option '%s'", quoted(options[0], maxQuotedBytes))
		}
	}

	if password != nil {
		if err := c.authenticate(string(password)); err != nil {
			return plan{}, err
		}
	}
	if c.principal == nil {
		return plan{}, replyError("NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH " +
			"<user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time")
	}

	return local(func(w *writer) {
		if version != 0 {
			w.version = int(version)
		}
		if name != nil {
			c.name = name
		}
		c.describeServer(w)
	})
}

func (c *conn) describeServer(w *writer) {
	text := func(key, value string) {
		w.text(key)
		w.text(value)
	}
	number := func(key string, value int64) {
		w.text(key)
		w.integer(value)
	}

	w.dictionary(7)
	text("server", "holdfast")
	text("version", redisVersion)
	number("proto", int64(w.version))
	number("id", c.id)
	text("mode", "standalone")
	text("role", "master")
	w.text("modules")
	w.array(0)
}

func planQuit(c *conn, _ [][]byte) (plan, error) {
	c.quitting = true
	return plan{reply: replyOK}, nil
}

func planSelect(c *conn, args [][]byte) (plan, error) {
	database, ok := state.ParseInteger(args[1])
	switch {
	case !ok:
		return plan{}, errNotInteger
	case database < math.MinInt32 || database > math.MaxInt32:
		return plan{}, errorf("ERR value is out of range, value must between %d and %d", math.MinInt32, math.MaxInt32)
	case database < 0 || database >= pb.Databases:
		return plan{}, replyError("ERR DB index is out of range")
	}

	c.database = int(database)
	return plan{reply: replyOK}, nil
}

// planPing also plans ECHO, which is PING with an argument.
func planPing(_ *conn, args [][]byte) (plan, error) {
	switch len(args) {
	case 1:
		return local(func(w *writer) { w.status("PONG") })
	case 2:
		return local(func(w *writer) { w.bulk(args[1]) })
	}
	return plan{}, arityError("ping")
}

func planTime(c *conn, _ [][]byte) (plan, error) {
	return local(func(w *writer) {
		now := serve.Now(c.server.Node)
		w.array(2)
		w.text(strconv.FormatInt(now.Unix(), 10))
		w.text(strconv.Itoa(now.Nanosecond() / 1000))
	})
}

func planInfo(c *conn, args [][]byte) (plan, error) {
	wants := func(section string) bool {
		return len(args) == 1 || slices.ContainsFunc(args[1:], func(arg []byte) bool {
			return slices.Contains([]string{strings.ToLower(section), "all", "default", "everything"}, lower(arg))
		})
	}

	return local(func(w *writer) {
		var sections []string
		add := func(section string, fields ...string) {
			if wants(section) {
				sections = append(sections, "# "+section+"\r\n"+strings.Join(fields, "\r\n")+"\r\n")
			}
		}

		uptime := fmt.Sprintf("uptime_in_seconds:%d", time.Since(c.server.started)/time.Second)
		add("Server", "redis_version:"+redisVersion, "server_name:holdfast", "redis_mode:standalone", uptime)
		add("Clients", fmt.Sprintf("connected_clients:%d", c.server.connections()))
		add("Memory", "maxmemory_policy:noeviction")
		add("Persistence", "loading:0")
		add("Replication", "role:master", "connected_slaves:0")
		add("Cluster", "cluster_enabled:0")
		w.verbatim(strings.Join(sections, "\r\n"))
	})
}

func planClientID(c *conn, _ [][]byte) (plan, error) {
	return local(func(w *writer) { w.integer(c.id) })
}

func planGetName(c *conn, _ [][]byte) (plan, error) {
	return local(func(w *writer) {
		if len(c.name) == 0 {
			w.null()
		} else {
			w.bulk(c.name)
		}
	})
}

func planSetName(c *conn, args [][]byte) (plan, error) {
	if err := checkName("Client names", args[2]); err != nil {
		return plan{}, err
	}

	return local(func(w *writer) {
		c.name = args[2]
		w.status("OK")
	})
}

// planSetInfo stores nothing, because no command would show it.
func planSetInfo(_ *conn, args [][]byte) (plan, error) {
	if !is(args[2], "lib-name") && !is(args[2], "lib-ver") {
		return plan{}, errorf("ERR Unrecognized option '%s'", quoted(args[2], maxQuotedBytes))
	}
	return plan{reply: replyOK}, checkName(string(args[2]), args[3])
}

func checkName(what string, name []byte) error {
	if slices.ContainsFunc(name, func(c byte) bool { return c < '!' || c > '~' }) {
		return errorf("ERR %s cannot contain spaces, newlines or special characters.", what)
	}
	if len(name) > maxNameBytes {
		return errorf("ERR %s cannot be longer than %d bytes.", what, maxNameBytes)
	}
	return nil
}

func topLevelCommands() (list []*command) {
	for i := range commands {
		if !commands[i].isSubcommand() {
			list = append(list, &commands[i])
		}
	}
	return list
}

func planCommandCount(*conn, [][]byte) (plan, error) {
	return local(func(w *writer) { w.integer(int64(len(topLevelCommands()))) })
}

// planCommandDocs has no documentation to offer. redis-cli asks for it when it starts.
func planCommandDocs(*conn, [][]byte) (plan, error) {
	return local(func(w *writer) { w.dictionary(0) })
}

// planCommandInfo describes the named commands, or all of them.
func planCommandInfo(_ *conn, args [][]byte) (plan, error) {
	return local(func(w *writer) {
		var list []*command
		for _, name := range args[min(len(args), 2):] {
			list = append(list, commandsByName[lower(name)])
		}
		if list == nil {
			list = topLevelCommands()
		}

		w.array(len(list))
		for _, cmd := range list {
			describeCommand(w, cmd)
		}
	})
}

// describeCommand writes the ten fields of Redis 7. The last four, from the ACL categories to the subcommands, are empty. cmd may be nil.
func describeCommand(w *writer, cmd *command) {
	if cmd == nil {
		w.null()
		return
	}

	w.array(10)
	w.text(cmd.name)
	w.integer(int64(cmd.arity))

	w.array(1)
	if cmd.writes {
		w.status("write")
	} else {
		w.status("readonly")
	}

	w.integer(int64(cmd.keys.first))
	w.integer(int64(cmd.keys.last))
	w.integer(int64(cmd.keys.step))
	for range 4 {
		w.array(0)
	}
}
