package redis

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
)

// cluster-tests/peers compares the replies to random commands with those of Valkey.

func TestStringsAndIntegers(t *testing.T) {
	withNode(t, func(n *node) {
		n.dial().run(`
			GET a                          => $-1
			SET a 1 XX                     => $-1
			set a 1 nx get                 => $-1
			SET a 2 NX GET                 => 1
			SET a 2 IFEQ 0                 => $-1
			SET a 2 IFEQ 1                 => +OK
			SET a 2 NX XX                  => -ERR syntax error
			SETNX a 3                      => :0
			DECRBY a 5                     => :-3
			INCRBY a +1                    => -ERR value is not an integer or out of range
			DECRBY a 9223372036854775807   => -ERR increment or decrement would overflow
			DECRBY a -9223372036854775808  => -ERR decrement would overflow
			MSET b 007 "" ""               => +OK
			INCR b                         => -ERR value is not an integer or out of range
			STRLEN b                       => :3
			MGET a nothing "" b            => [-3 $-1  007]
			EXISTS a a nothing             => :2
			DELIFEQ a ""                   => :0
			DELIFEQ "" ""                  => :1
			GETDEL b                       => 007
			TYPE b                         => +none
			DEL a a b                      => :1
			GET                            => -ERR wrong number of arguments for 'get' command
			EVAL "a\nb" 0                  => -ERR unknown command 'EVAL', with args beginning with: 'a b' '0' …
			client|id                      => -ERR unknown command…
			PING                           => +PONG`)
	})
}

func TestExpiry(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		c.run(`
			SET a 1 EX 0                     => -ERR invalid expire time in 'set' command
			SET a 1 PX 1500                  => +OK
			TTL a                            => :2
			INCR a                           => :2
			SET a 3 KEEPTTL                  => +OK
			PTTL a                           => :1500
			EXPIRE a 9 NX                    => :0
			EXPIRE a 1 GT                    => :0
			PERSIST a                        => :1
			TTL a                            => :-1
			EXPIRE a 9 GT                    => :0
			EXPIRE a 9 LT                    => :1
			GETEX a PX 10                    => 3
			SET b 1                          => +OK
			EXPIRE b -1                      => :1
			TTL b                            => :-2
			SET b 1 PXAT 1                   => +OK
			EXISTS b                         => :0
			SET b 1 PXAT 9223372036854775807 => +OK
			PEXPIRE b 9223372036854775807    => -ERR invalid expire time in 'pexpire' command`)

		time.Sleep(10 * time.Millisecond)
		c.run(`
			GET a    => $-1
			INCR a   => :1
			TTL a    => :-1
			EXISTS b => :1`)
	})
}

func TestReadGoesThroughTheLogIfShardTimeLagsBehindAnExpiry(t *testing.T) {
	withNode(t, func(n *node) {
		n.clockAhead = 100 * time.Millisecond
		c := n.dial()
		c.run(`SET a 1 PX 150 => +OK`)
		c.run(`PTTL a => :50`)

		time.Sleep(50 * time.Millisecond)
		c.run(`EXISTS a => :1`) // shard time decides
		if got := n.frames.Load(); got != 2 {
			n.t.Errorf("got %d frames, want one for the SET and one for the last read", got)
		}
	})
}

func TestDatabasesAreSeparateAndVisibleInREST(t *testing.T) {
	withNode(t, func(n *node) {
		n.dial().run(`
			SET @1/a zero      => +OK
			SELECT 1           => +OK
			GET a              => $-1
			SET "a\x00" one    => +OK
			SELECT 16          => -ERR DB index is out of range
			SCAN 0             => [0 [a` + "\x00" + `]]`)

		for key, want := range map[string]string{"@0/@1/a": "zero", "@1/a~00": "one"} {
			if got := n.rest("GET", "kv/"+key, "")["value"]; got != want {
				n.t.Errorf("%s is %v, want %s", key, got, want)
			}
		}
	})
}

func TestHelloSwitchesTheProtocolInOrder(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		c.run(`
			GET a               => $-1
			HELLO 4             => -NOPROTO unsupported protocol version
			HELLO 3 SETNAME web => [server holdfast version 7.2.4 proto :3 …
			GET a               => _
			CLIENT GETNAME      => web
			COMMAND INFO mset   => [[mset :-3 [+write] :1 :-1 :2 [] [] [] []]]`)

		info := c.do("INFO")
		for _, want := range []string{"txt:# Server\r\n", "redis_version:7.", "\nloading:0\r\n", "\nrole:master\r\n"} {
			if !strings.Contains(info, want) {
				n.t.Errorf("INFO lacks %q: %s", want, info)
			}
		}

		c.run(`
			QUIT => +OK
			PING => (closed)`)
	})
}

func TestTransactionIsAtomicForOneRoutingKey(t *testing.T) {
	withNode(t, func(n *node) {
		n.dial().run(`
			MULTI             => +OK
			MSET {a}1 x a 5   => +QUEUED
			INCR {a}1         => +QUEUED
			EXPIRE a x        => +QUEUED
			PING              => +QUEUED
			INCR a            => +QUEUED
			SELECT 1          => +QUEUED
			GET a             => +QUEUED
			EXEC              => [+OK -ERR value is not an integer or out of range -ERR value is not an integer or out of range +PONG :6 +OK $-1]
			SELECT 0          => +OK
			MULTI             => +OK
			INCR a            => +QUEUED
			SELECT 1          => +QUEUED
			INCR b            => +QUEUED
			EXEC              => -CROSSSLOT Keys in request don't hash to the same slot
			MULTI             => +OK
			INCR a            => +QUEUED
			WATCH a           => -ERR unknown command…
			EXEC              => -EXECABORT Transaction discarded because of previous errors.
			MULTI             => +OK
			INCR a            => +QUEUED
			DISCARD           => +OK
			EXEC              => -ERR EXEC without MULTI
			MULTI             => +OK
			EXEC              => []
			GET a             => 6`)
	})
}

func TestTransactionMustFitOneFrame(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		c.send(encode("MULTI") + strings.Repeat(encode("SET", "a", largest), 3) + encode("EXEC") + encode("EXISTS", "a"))
		c.expect("+OK", "+QUEUED", "+QUEUED", "-ERR a transaction is limited…", "-EXECABORT…", ":0")

		c.send(encode("MULTI") + encode("SET", "a", largest) + strings.Repeat(encode("GET", "a"), 6) + encode("EXEC") + encode("EXISTS", "a"))
		c.expect("+OK", "+QUEUED", "+QUEUED", "+QUEUED", "+QUEUED", "+QUEUED", "+QUEUED", "+QUEUED", "-EXECABORT…", ":0")
	})
}

func TestFullQuotaGivesOOMButAllowsDeletes(t *testing.T) {
	withNode(t, func(n *node) {
		n.rest("PUT", "kv:quota", `{"quota_bytes": 100}`)
		synctest.Wait() // for the measurement, which could otherwise miss the first write

		c := n.dial()
		c.run(`SET a 1 => +OK`)
		c.run(`
			SET b 1     => -OOM …
			MULTI       => +OK
			INCR a      => +QUEUED
			SET {a}2 1  => +QUEUED
			SELECT 1    => +QUEUED
			EXEC        => -EXECABORT Transaction discarded because of: OOM …
			INCR a      => :2
			EXPIRE a 60 => :1
			DEL a       => :1`)
		c.run(`SET b 1 => +OK`)
	})
}

var largest = strings.Repeat("v", pb.MaxValueBytes)

func TestOversizedKeysAndValuesAreRejectedAndTheConnectionStaysUsable(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		key := strings.Repeat("\xff", pb.MaxKeyBytes)
		c.send(encode("SET", key, largest) + encode("SET", key, largest, "IFEQ", largest) + encode("SET", key, largest+"v") +
			encode("MSET", "a", "1", key+"k", "1") + encode("STRLEN", key) + encode("EXISTS", "a"))
		c.expect("+OK", "+OK", "-ERR string exceeds…", "-ERR key exceeds…", ":196608", ":0")
	})
}

// scanAll follows the cursor to the end, each time on a new connection, and calls between after each page.
func (n *node) scanAll(between func(), options ...string) (found map[string]int) {
	found = make(map[string]int)
	for cursor := "0"; ; between() {
		fields := strings.Fields(strings.NewReplacer("[", "", "]", "").Replace(n.dial().do(append([]string{"SCAN", cursor}, options...)...)))
		cursor = fields[0]
		if position, err := strconv.ParseUint(cursor, 10, 64); err != nil || position >= 1<<53 || len(fields) > 1+defaultScanCount {
			n.t.Fatalf("got the page %v, want a cursor below 2^53 and at most %d keys", fields, defaultScanCount)
		}

		for _, key := range fields[1:] {
			found[key]++
		}
		if cursor == "0" {
			return found
		}
	}
}

func TestScanReturnsEveryKeyOnceWhileShardsSplit(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		for i := range 60 {
			c.do("MSET", fmt.Sprint("plain", i), "", fmt.Sprint("{tag}", i), "")
		}
		c.do("SET", "expired", "", "PX", "1")
		time.Sleep(time.Second)

		pages := 0
		found := n.scanAll(func() {
			if pages++; pages%4 == 0 {
				n.SplitAll()
			}
		})
		for i := range 60 {
			if found[fmt.Sprint("plain", i)] != 1 || found[fmt.Sprint("{tag}", i)] != 1 || len(found) != 120 {
				n.t.Fatalf("got %v, want each of the 120 keys once", found)
			}
		}

		if got := n.scanAll(func() {}, "MATCH", "pl*[0-1]", "TYPE", "string"); len(got) != 12 {
			n.t.Errorf("MATCH found %v, want 12 keys", got)
		}
		c.run(`SCAN 0 TYPE hash => [0 []]`)
	})
}

func TestGlobPatterns(t *testing.T) {
	for pattern, keys := range map[string][2]string{ // one that matches, and one that does not
		"a*b*c": {"abbcbc", "abcb"}, "?": {"\xff", "é"}, "[^a-c]x": {"dx", "bx"}, "[c-a]": {"b", "d"}, `\*`: {"*", "a"},
		`[\]]`: {"]", `\`}, "[ab": {"b", "["}, `a\`: {`a\`, "a"}, "": {"", "a"},
		strings.Repeat("*a", 200) + "b": {strings.Repeat("a", 999) + "b", strings.Repeat("a", 1000)},
	} {
		if !matchGlob(pattern, keys[0]) || matchGlob(pattern, keys[1]) {
			t.Errorf("%.20q must match %.20q, but not %.20q", pattern, keys[0], keys[1])
		}
	}
}
