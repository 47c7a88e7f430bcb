package clients

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// redisCommand is a command's name, followed by its arguments.
type redisCommand []string

func words(text string) redisCommand { return strings.Fields(text) }

func (c redisCommand) is(names ...string) bool { return slices.Contains(names, strings.ToUpper(c[0])) }

func (c redisCommand) String() string { return fmt.Sprintf("%.70q", []string(c)) }

var (
	// taggedKeys share a hash tag, so a transaction may use all of them.
	taggedKeys = []string{"{t}a", "b{t}", "t"}
	// redisKeys are all keys that the random commands use. Two of them look like the text that other APIs use for the key "a".
	redisKeys = append([]string{"a", "@1/a", "~61", "\x00\xff\r\n", "é *[x]", "{}", ""}, taggedKeys...)
	// redisDatabases are all databases that the random commands select.
	redisDatabases = []string{"0", "1", "15"}

	integers = []string{
		"0", "1", "1", "-1", "7", "-20", "4294967296", "9223372036854775806", "9223372036854775807", "-9223372036854775807", "-9223372036854775808",
	}
	notIntegers = []string{"", "x", "1.5", "+1", "01", "-0", " 1", "1 ", "1e3", "0x10", "1\x00", "9223372036854775808", "-9223372036854775809"}
)

// ttlTolerance is the most by which two servers may disagree about a TTL. It is far longer than a test, and far shorter than the day that
// separates any two relative expiries.
const ttlTolerance = 2 * time.Hour

// redisGenerator generates random commands whose replies do not depend on timing. A key expires either at once or after days.
type redisGenerator struct {
	*rand.Rand
	keys []string // the keys that the next command may use
	days []int    // for relative expiries. Each is used once, because GT and LT would compare two equal ones by their time of arrival
}

func newRedisGenerator(seed uint64) *redisGenerator {
	random := rand.New(rand.NewPCG(seed, 0))
	return &redisGenerator{Rand: random, keys: redisKeys, days: random.Perm(20_000)}
}

func (g *redisGenerator) pick(choices ...string) string { return choices[g.IntN(len(choices))] }

func (g *redisGenerator) oneIn(n int) bool { return g.IntN(n) == 0 }

func (g *redisGenerator) key() string { return g.pick(g.keys...) }

func (g *redisGenerator) integer() string {
	if g.oneIn(6) {
		return g.pick(notIntegers...)
	}
	return g.pick(integers...)
}

// value returns one of few values, so that IFEQ often matches.
func (g *redisGenerator) value() string {
	if g.oneIn(2) {
		return g.integer()
	}
	return g.pick("", "1", "x", "x", "\x00\xff\r\n$1\r\n", strings.Repeat("y", 20_000))
}

// expiry returns the argument for one of the options EX, PX, EXAT and PXAT.
func (g *redisGenerator) expiry(option string) string {
	switch {
	case g.oneIn(12):
		return g.pick(notIntegers...)
	case g.oneIn(8):
		return g.pick("0", "-1", "-9223372036854775808", "-9223372036854776", "9223372036854776000", "9223372036854775807")
	}

	perSecond := int64(1)
	if option[0] == 'P' {
		perSecond = 1000
	}

	// Absolute times repeat, and differ by one unit, so that GT and LT check them exactly. The future ones follow all relative expiries.
	if strings.HasSuffix(option, "AT") {
		const year2001, year2200, year9000 = 1_000_000_000, 7_258_118_400, 221_845_392_000
		seconds := []int64{year2001, year2200, year2200, year2200, year9000, math.MaxInt64/1000 - 1}
		return fmt.Sprint(seconds[g.IntN(len(seconds))]*perSecond + g.Int64N(3))
	}

	days := int64(1 + g.days[0])
	g.days = g.days[1:]
	return fmt.Sprint(days * 24 * 3600 * perSecond)
}

// options returns up to most of the given options with their arguments. They may repeat and contradict each other.
func (g *redisGenerator) options(most int, choices ...string) (args []string) {
	for range g.IntN(most + 1) {
		option := g.pick(choices...)
		args = append(args, g.anyCase(option))

		switch option {
		case "EX", "PX", "EXAT", "PXAT":
			args = append(args, g.expiry(option))
		case "IFEQ":
			args = append(args, g.value())
		}
	}
	return args
}

func (g *redisGenerator) anyCase(word string) string {
	return g.pick(word, word, strings.ToLower(word), word[:1]+strings.ToLower(word[1:]))
}

// wellFormed returns a command with a valid number of arguments.
func (g *redisGenerator) wellFormed() redisCommand {
	switch g.IntN(16) {
	case 0, 1, 2, 3:
		options := g.options(3, "NX", "XX", "IFEQ", "GET", "KEEPTTL", "EX", "PX", "EXAT", "PXAT")
		return append(redisCommand{"SET", g.key(), g.value()}, options...)
	case 4:
		if g.oneIn(2) {
			return redisCommand{"SETEX", g.key(), g.expiry("EX"), g.value()}
		}
		return redisCommand{"PSETEX", g.key(), g.expiry("PX"), g.value()}
	case 5:
		return redisCommand{g.pick("SETNX", "DELIFEQ"), g.key(), g.value()}
	case 6:
		return redisCommand{g.pick("GET", "GET", "GETDEL", "STRLEN", "TYPE"), g.key()}
	case 7:
		return append(redisCommand{"GETEX", g.key()}, g.options(2, "PERSIST", "EX", "PX", "EXAT", "PXAT")...)
	case 8:
		return redisCommand{g.pick("INCR", "DECR"), g.key()}
	case 9:
		return redisCommand{g.pick("INCRBY", "DECRBY"), g.key(), g.integer()}
	case 10, 11:
		option := g.pick("EX", "PX", "EXAT", "PXAT")
		name := map[string]string{"EX": "EXPIRE", "PX": "PEXPIRE", "EXAT": "EXPIREAT", "PXAT": "PEXPIREAT"}[option]
		return append(redisCommand{name, g.key(), g.expiry(option)}, g.options(2, "NX", "XX", "GT", "LT")...)
	case 12, 13:
		return redisCommand{g.pick("TTL", "TTL", "PTTL", "PTTL", "PERSIST"), g.key()}
	case 14:
		return g.severalKeys()
	}
	return g.withoutKeys()
}

func (g *redisGenerator) severalKeys() redisCommand {
	c := redisCommand{g.pick("MGET", "MSET", "DEL", "UNLINK", "EXISTS")}
	for range 1 + g.IntN(4) {
		c = append(c, g.key())
		if c.is("MSET") {
			c = append(c, g.value())
		}
	}
	return c
}

func (g *redisGenerator) withoutKeys() redisCommand {
	choices := []redisCommand{
		{"PING"},
		{"PING", g.value()},
		{"ECHO", g.value()},
		{"TIME"},
		{"CLIENT", "ID"},
		{"CLIENT", "GETNAME"},
		{"CLIENT", "SETNAME", g.pick("web", "", "a b", "\xff")},
		{"CLIENT", "SETINFO", g.pick("LIB-NAME", "lib-ver", "other"), g.pick("x", "a b")},
		{g.pick("NOSUCH", "GETT"), g.pick("x", "a\r\nb", strings.Repeat("y", 200))},
	}
	return choices[g.IntN(len(choices))]
}

// command returns a command that may also be part of a transaction. Some have too few or too many arguments.
func (g *redisGenerator) command() redisCommand {
	c := g.wellFormed()
	switch {
	case g.oneIn(30):
		c = c[:1+g.IntN(len(c))]
	case g.oneIn(30) && !c.is("MGET", "MSET", "DEL", "UNLINK", "EXISTS"): // they would take the argument for a key
		c = append(c, g.pick("", "x", "NX", "EX", "GET", "PERSIST", "KEEPTTL", "IFEQ"))
	}

	c[0] = g.anyCase(c[0])
	return c
}

// connectionCommand returns a command that changes the state of the connection, or fails to.
func (g *redisGenerator) connectionCommand() redisCommand {
	if g.oneIn(2) {
		return redisCommand{"SELECT", g.pick(redisDatabases...)}
	}

	return words(g.pick("SELECT", "SELECT 16", "SELECT -1", "SELECT x", "SELECT 01", "SELECT 4294967296", "SELECT 0 0", "EXEC", "DISCARD", "MULTI x",
		"HELLO 1", "HELLO 4", "HELLO x", "HELLO 2 x", "HELLO 3 AUTH default", "HELLO 3 AUTH default wrong", "HELLO 2 SETNAME", "HELLO",
		"AUTH", "AUTH wrong", "AUTH default wrong", "AUTH a b c", "AUTH "+adminKey, "AUTH default "+adminKey,
		"SCAN", "SCAN x", "SCAN 0 COUNT 0", "SCAN 0 COUNT x", "SCAN 0 COUNT", "SCAN 0 MATCH", "SCAN 0 x y", "SCAN 0 TYPE x", "SCAN 18446744073709551616"))
}

// transaction returns MULTI, commands whose keys have one routing key, and EXEC or DISCARD.
func (g *redisGenerator) transaction() []redisCommand {
	g.keys = taggedKeys
	if g.oneIn(2) {
		g.keys = []string{g.pick(redisKeys...)}
	}
	defer func() { g.keys = redisKeys }()

	commands := []redisCommand{{"MULTI"}}
	for range g.IntN(7) {
		commands = append(commands, g.command())
		if g.oneIn(30) {
			commands = append(commands, words(g.pick("MULTI", "SELECT 16", "SELECT 1", "SELECT 0")))
		}
	}
	return append(commands, words(g.pick("EXEC", "EXEC", "EXEC", "EXEC", "exec", "DISCARD")))
}

// pipeline returns commands to send at once. It leaves no transaction open.
func (g *redisGenerator) pipeline() (commands []redisCommand) {
	for range []int{1, 1, 3, 20}[g.IntN(4)] {
		switch {
		case g.oneIn(10):
			commands = append(commands, g.transaction()...)
		case g.oneIn(10):
			commands = append(commands, g.connectionCommand())
		default:
			commands = append(commands, g.command())
		}
	}
	return commands
}

// scanOptions returns valid options of SCAN.
func (g *redisGenerator) scanOptions() (args []string) {
	if !g.oneIn(4) {
		pattern := g.pick("*", "", "a", "?", "??", "{t}*", "*t*", "*}", "[a-c]*", "[c-a]", "[^a]", "[at", `é \*\[x]`, "é ?[[]*", "\x00*", "*\xff??", `\`, "**a")
		args = append(args, g.anyCase("MATCH"), pattern)
	}
	if g.oneIn(2) {
		args = append(args, g.anyCase("COUNT"), g.pick("1", "2", "1000", "9223372036854775807"))
	}
	if g.oneIn(6) {
		args = append(args, g.anyCase("TYPE"), g.pick("string", "STRING", "list"))
	}
	return args
}
