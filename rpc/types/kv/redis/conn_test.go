package redis

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	state "github.com/holdfastdb/holdfast/fsm/types/kv"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestPipelineIsOneFrameForEachShardAndReadsNeedNone(t *testing.T) {
	withNode(t, func(n *node) {
		var writes, reads strings.Builder
		for i := range 100 {
			fmt.Fprintf(&writes, "GET k%d => $-1\nINCR k%[1]d => :1\nGET k%[1]d => 1\n", i)
			fmt.Fprintf(&reads, "GET k%d => 1\n", i)
		}

		c := n.dial()
		c.run(writes.String())
		c.run(reads.String())
		if got := n.frames.Load(); got != servetest.Shards {
			n.t.Errorf("got %d frames, want %d", got, servetest.Shards)
		}
	})
}

func TestPipelineKeepsItsOrderWheneverShardsSplit(t *testing.T) {
	for step := 1; step <= 6; step++ {
		withNode(t, func(n *node) {
			var script strings.Builder
			for round := range 3 {
				for i := range 20 {
					fmt.Fprintf(&script, "EXISTS k%d => :%d\nINCR k%[1]d => :%[3]d\n", i, min(round, 1), round+1)
				}
			}

			n.SplitBefore(step)
			n.dial().run(script.String())
		})
	}
}

func TestLargeRepliesAreSpreadOverFramesInOrder(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		c.do("SET", "a", largest)

		const count = 100 // more than the client's share of the budget
		for _, get := range []string{"GET a\r\n", "GETEX a PERSIST\r\n"} {
			c.send(strings.Repeat(get+"INCR {a}n\r\n", count) + "DEL {a}n\r\n")
			for i := range count {
				c.expect(largest, fmt.Sprint(":", i+1))
			}
			c.expect(":1")
		}

		if got, limit := n.largestResults.Load(), int64(state.MaxReturnedBytes+2*pb.MaxValueBytes); got > limit {
			n.t.Errorf("a frame has %d bytes of results, want at most %d", got, limit)
		}

		c.send("MGET" + strings.Repeat(" a", count) + "\r\nPING\r\n")
		c.expect("-ERR the command was executed, but its reply does not fit…", "+PONG")
	})
}

func TestMGetStopsReadingOnceItsReplyCannotFit(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		c.do("SET", "a", largest)
		c.send("MGET" + strings.Repeat(" a", 2000) + "\r\nSTRLEN a\r\n")
		c.expect("-ERR the command was executed, but its reply does not fit…", fmt.Sprint(":", len(largest)))

		if got, limit := n.queries.Load(), int64(budgetBytes/state.MaxReturnedBytes); got > limit {
			n.t.Errorf("got %d queries, want at most %d", got, limit)
		}
	})
}

func TestLargeValuesDoNotWaitForMemory(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		c.do("SET", "a", largest)

		others := n.budget.NewReservation(access.Unrestricted(access.LocalName).Account())
		defer others.Release()
		others.ForceReserve(budgetBytes)

		began := time.Now()
		c.run(`MGET a a a a a a a a => -ERR the command was executed, but its reply does not fit…`)
		if waited := time.Since(began); waited > 0 {
			n.t.Errorf("the values stayed in memory for %v", waited)
		}
	})
}

func TestReadsDoNotWaitForThoseOfAnotherAPIKey(t *testing.T) {
	runNode(t, true, func(n *node) {
		busyKey, otherKey := n.key("busy", "read:kv"), n.key("other", "read:kv")
		for range maxQueriesInFlight {
			c := n.dial()
			c.do("AUTH", busyKey)
			n.nextQueryDelay.Store(int64(time.Second))
			c.send("GET a\r\n")
			synctest.Wait()
		}

		began := time.Now()
		n.dial().run("AUTH " + otherKey + " => +OK\nGET a => $-1")
		if waited := time.Since(began); waited > 0 {
			n.t.Errorf("the read waited for %v", waited)
		}
	})
}

func TestScanExaminesFewerKeysWithALongPattern(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		for i := range 40 {
			c.do("SET", fmt.Sprint(i), "1")
		}

		for length, want := range map[int]bool{32: true, pb.MaxKeyBytes: false} {
			reply := c.do("SCAN", "0", "COUNT", "1000", "MATCH", strings.Repeat("x", length))
			if isComplete := reply == "[0 []]"; isComplete != want {
				n.t.Errorf("a pattern of %d bytes got %s", length, reply)
			}
		}
	})
}

func TestNothingOvertakesACommandWithAnUnknownOutcome(t *testing.T) {
	withNode(t, func(n *node) {
		n.ShardForKey("a").FailNext(servetest.ResponseLost)
		n.dial().run(`
			INCR a => -ERR outcome unknown: the command may have been executed
			SCAN 0 => [0 [a]]
			INCR a => -ERR not executed: …`)

		n.ShardForKey("a").FailNext(servetest.Lost)
		c := n.dial()
		c.run(`INCR a => -ERR outcome unknown…`)
		c.expect(closed)
		n.dial().run(`GET a => 1`)
	})
}

func TestRejectedCommandLeavesTheConnectionUsable(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		n.ShardForKey("a").FailNext(servetest.Rejected)
		c.run(`INCR a => -ERR not executed: …`)
		n.ShardForKey("a").FailNext(servetest.DiskFull)
		c.run(`INCR a => -OOM …`)
		c.run(`INCR a => :1`)

		n.ShardForKey("a").FailNext(servetest.Rejected)
		c.run(`MSET a 1 b 1 c 1 d 1 e 1 f 1 => -ERR outcome unknown: the command was executed for only some of its keys`)
	})
}

func TestClientMaySendAWholePipelineBeforeItReads(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		text := strings.Repeat("x", 1000)
		c.send(strings.Repeat(encode("ECHO", text), 2000))
		for range 2000 {
			c.expect(text)
		}
	})
}

func TestPipelineThatIsNeverReadUsesOnlyItsShareOfMemoryAndIsClosed(t *testing.T) {
	withNode(t, func(n *node) {
		n.dial().do("SET", "a", largest)
		c := n.dial()
		go func() {
			chunk := []byte(strings.Repeat("GET a\r\n", 10_000))
			for {
				if _, err := c.Write(chunk); err != nil {
					return
				}
			}
		}()

		time.Sleep(transferTimeout / 2)
		if used := n.budget.Usage().Used; used == 0 || used > budgetBytes/2 {
			n.t.Errorf("the connection uses %d bytes, want at most half of the budget", used)
		}
		n.dial().run(`INCR b => :1`)

		time.Sleep(transferTimeout)
		if used := n.budget.Usage().Used; used != 0 {
			n.t.Errorf("the connection still uses %d bytes", used)
		}
	})
}

func TestPartialCommandDelaysNoReplyAndTimesOut(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		c.send("INCR a\r\n*2\r\n$4\r\nECHO\r\n$1000\r\n")
		c.expect(":1")

		for range 40 {
			time.Sleep(time.Second)
			c.send("x")
		}
		c.expect(closed)

		idle := n.dial()
		time.Sleep(time.Hour)
		idle.run(`PING => +PONG`)
	})
}

func TestMalformedInputClosesTheConnectionAfterTheEarlierReplies(t *testing.T) {
	withNode(t, func(n *node) {
		for input, want := range map[string]string{
			"*99999999999\r\n":            "invalid multibulk length",
			"*1\r\n$99999999999\r\n":      "invalid bulk length",
			"*1\r\n$-1\r\n":               "invalid bulk length",
			strings.Repeat("*1\r\n", 999): "expected '$', got '*'",
			"*1\r\n$1\r\nabc":             "invalid CRLF in request",
			"GET 'a\r\n":                  "unbalanced quotes in request",
			strings.Repeat("x", 100_000):  "too big inline request",
		} {
			c := n.dial()
			c.send("PING\r\n" + input)
			c.expect("+PONG", "-ERR Protocol error: "+want, closed)
		}
	})
}

func TestHTTPRequestExecutesNothing(t *testing.T) {
	withNode(t, func(n *node) {
		for _, head := range []string{"POST / HTTP/1.1", "SET /a HTTP/1.1", "PUT\r\nHost: localhost"} {
			c := n.dial()
			c.send(head + "\r\n\r\nSET a 1\r\n")
			c.expect(closed)
		}
		n.dial().run(`SCAN 0 => [0 []]`)
	})
}

func TestNodeThatIsNotReadyClosesItsConnections(t *testing.T) {
	withNode(t, func(n *node) {
		c := n.dial()
		c.run(`PING => +PONG`)

		n.isCutOff.Store(true)
		c.expect(closed)
		n.dial().expect("-LOADING …", closed)

		n.isCutOff.Store(false)
		n.dial().run(`PING => +PONG`)
	})
}

func TestShutdownFinishesTheCommandsInProgress(t *testing.T) {
	withNode(t, func(n *node) {
		n.dial().do("SET", "a", largest)
		reading, stalled := n.dial(), n.dial()
		reading.send("GET a\r\nINCR b\r\n")
		stalled.send("GET a\r\n")
		synctest.Wait()

		ctx, cancel := context.WithTimeout(n.t.Context(), time.Second)
		defer cancel()
		go n.stop(ctx)

		synctest.Wait()
		reading.expect(largest, ":1", closed)
		time.Sleep(2 * time.Second)
		stalled.expect(closed)
	})
}

func TestPasswordIsAnAPIKey(t *testing.T) {
	runNode(t, true, func(n *node) {
		key := n.key("web", "write:kv")
		n.dial().run(`
			GET a                              => -NOAUTH Authentication required.
			HELLO 3                            => -NOAUTH HELLO must be called…
			AUTH wrong                         => -WRONGPASS …
			HELLO 3 AUTH default wrong         => -WRONGPASS …
			HELLO 3 AUTH default ` + key + `   => [server …
			GET a                              => _
			AUTH wrong                         => -WRONGPASS …
			AUTH anyone ` + key + `            => +OK`)

		c := n.dial()
		c.send(encode("AUTH", key) + encode("SET", "a", largest))
		c.send(encode("AUTH", key+strings.Repeat(" ", maxUnauthenticatedBytes)))
		c.expect("+OK", "+OK", "-WRONGPASS …")

		for input, want := range map[string]string{
			"*11\r\n":                            "unauthenticated multibulk length",
			"*1\r\n$20000\r\n":                   "unauthenticated bulk length",
			strings.Repeat("a ", 11) + "\r\n":    "too big unauthenticated inline request",
			strings.Repeat("a", 20_000) + "\r\n": "too big unauthenticated inline request",
		} {
			c := n.dial()
			c.send(input)
			c.expect("-ERR Protocol error: "+want, closed)
		}
	})
}

func TestGrantsLimitKeysAndTheAuditLogHasOnlyPseudonyms(t *testing.T) {
	runNode(t, true, func(n *node) {
		n.rest("PUT", "kv/@1/other", `{"value": "1"}`)
		n.dial().run(`
			AUTH ` + n.key("tenant", "write:kv:@1/{secret}*") + ` => +OK
			SET @1/{secret} 1      => -NOPERM …
			SELECT 1               => +OK
			SET {secret} 1         => +OK
			DEL {secret} other     => -NOPERM …
			MULTI                  => +OK
			INCR {secret}          => +QUEUED
			GET x{secret}          => -NOPERM …
			EXEC                   => -EXECABORT …
			SCAN 0                 => [0 [{secret}]]
			AUTH ` + n.key("reader", "read:kv") + ` => +OK
			GET {secret}           => 1
			GETEX {secret} EX 1    => -NOPERM …
			AUTH ` + n.key("stranger", "read:keys") + ` => +OK
			SCAN 0                 => -NOPERM …`)

		time.Sleep(time.Minute)
		records := fmt.Sprint(n.rest("GET", "audit?who=key:tenant", ""))
		for _, want := range []string{"PERMISSION_DENIED", "operation:List outcome:OK"} {
			if !strings.Contains(records, want) {
				n.t.Errorf("the audit log lacks %q: %s", want, records)
			}
		}
		if strings.Contains(records, "operation:Set outcome:OK") {
			n.t.Errorf("the audit log has an application's write: %s", records)
		}
		if strings.Contains(records+n.Logs.String(), "{secret}") {
			n.t.Errorf("a key has leaked: %s %s", records, n.Logs.String())
		}
	})
}

func TestQuotaAndRevocationOfAKeyApplyToOpenConnections(t *testing.T) {
	runNode(t, true, func(n *node) {
		c := n.dial()
		c.run(`AUTH ` + n.key("web", "write:kv") + ` => +OK`)

		n.rest("PUT", "keys/web/quota", `{"requests_per_second": 1}`)
		synctest.Wait()
		c.run(`MSET a 1 b 1 => +OK`)
		c.run(`GET a => -ERR not executed: too many requests…`)
		c.run(`PING => +PONG`)

		n.rest("DELETE", "keys/web", "")
		synctest.Wait()
		c.run(`GET a => -NOAUTH …`)
		c.expect(closed)
	})
}
