package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/load"
)

// createCredentials creates a certificate and an admin key in dir. It returns the flags for nodes and the settings for a client.
func createCredentials(ctx context.Context, binary, dir string) (flags []string, cfg client.Config, err error) {
	certs, err := os.MkdirTemp(dir, "certs-*")
	if err != nil {
		return nil, cfg, err
	}

	for _, args := range [][]string{{"cert", "init"}, {"cert", "node", "localhost"}} {
		if out, err := exec.CommandContext(ctx, binary, append(args, "--dir", certs)...).CombinedOutput(); err != nil {
			return nil, cfg, fmt.Errorf("create certificates: %w: %s", err, out)
		}
	}

	random := make([]byte, 32)
	keyFile := filepath.Join(certs, "admin.key")
	_, _ = rand.Read(random) // never fails
	cfg = client.Config{APIKey: fmt.Sprintf("hfk_%x", random), TLSFiles: client.TLSFiles{CA: filepath.Join(certs, "ca.crt")}}
	flags = []string{"--auth", "--admin-key-file", keyFile, "--tls-dir", filepath.Join(certs, "nodes", "localhost")}
	return flags, cfg, os.WriteFile(keyFile, []byte(cfg.APIKey), 0o600)
}

// fewKeys is a key count that is too small to cause compactions, which would disturb a concurrent measurement.
const fewKeys = 10_000

// measureTLS measures the overhead of TLS and API key authentication on rate-limit checks. It alternates between a cluster that
// requires both and a cluster that requires neither.
func (s *settings) measureTLS(ctx context.Context) error {
	systems := []*system{{name: "plain"}, {name: "TLS and API key"}}
	for i, sys := range systems {
		h, err := startCluster(ctx, filepath.Join(s.dir, fmt.Sprint("cluster-", i)), 3, s.shards, i == 1)
		if err != nil {
			return err
		}
		defer h.close()
		sys.check = h.check
	}

	for round := range s.rounds {
		for i := range systems {
			sys := systems[(round+i)%len(systems)]
			l := load.Workload{Concurrency: manyCallers, Keys: fewKeys, Warmup: s.warmup, Duration: s.duration}
			many := l.Run(ctx, sys.check)
			l.Concurrency = 1
			one := l.Run(ctx, sys.check)
			fmt.Printf("round %d  %-15s  %d clients  %s\n%26sone client   %s\n", round+1, sys.name, manyCallers, describe(many), "", describe(one))

			if ctx.Err() != nil {
				return ctx.Err()
			}
			if many.Errors+many.Unknown+one.Errors+one.Unknown > 0 {
				return fmt.Errorf("%s: checks have failed", sys.name)
			}
			sys.concurrentResults, sys.serialResults = append(sys.concurrentResults, many), append(sys.serialResults, one)
		}
	}

	var b strings.Builder
	fmt.Fprintf(&b, "| clients | connection | checks/s | p50 | p99 | compared with plain |\n|%s\n", strings.Repeat(" --- |", 6))

	row := func(callers int, name string, r, plain []load.Result) {
		fmt.Fprintf(&b, "| %d | %s | %.0f | %s | %s | %.2f× |\n", callers, name, medianOf(r, perSecond),
			formatLatency(time.Duration(medianOf(r, p50))), formatLatency(time.Duration(medianOf(r, p99))), medianOf(r, perSecond)/medianOf(plain, perSecond))
	}

	for _, sys := range systems {
		row(manyCallers, sys.name, sys.concurrentResults, systems[0].concurrentResults)
		row(1, sys.name, sys.serialResults, systems[0].serialResults)
	}

	fmt.Fprintf(&b, "\n%s; %d rounds of %v each, medians; %d shards, %d counters, an admin key.\n",
		s.origin, s.rounds, s.duration, s.shards, fewKeys)
	fmt.Print("\n", b.String())
	if s.out != "" {
		return writeSection(s.out, "tls", b.String())
	}
	return nil
}
