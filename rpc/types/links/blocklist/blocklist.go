// Package blocklist reads a file of hosts that short links must not redirect to, and reloads it when it changes.
package blocklist

import (
	"bufio"
	"fmt"
	"io"
	"log/slog"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

const (
	pollInterval = time.Second
	maxBytes     = 64 << 20
)

// List is a block list. It is safe for concurrent use.
type List struct {
	path     string
	lastRead os.FileInfo // the version of the file that was read last
	entries  atomic.Pointer[entries]
	failed   atomic.Bool // the last reload failed
	stop     chan struct{}
	wg       sync.WaitGroup
}

// Open reads a block list and watches the file for changes until Close is called. If path is empty, the list blocks nothing.
func Open(path string, log *slog.Logger) (*List, error) {
	l := &List{path: path, stop: make(chan struct{})}
	if path == "" {
		return l, nil
	}

	if err := l.read(); err != nil {
		return nil, fmt.Errorf("read the block list %s: %w", path, err)
	}

	l.wg.Go(func() { l.watch(log) })
	return l, nil
}

// Close stops watching the file.
func (l *List) Close() {
	close(l.stop)
	l.wg.Wait()
}

// Failed reports whether the last reload failed, in which case the previous version of the list is still in use.
func (l *List) Failed() bool { return l.failed.Load() }

// watch polls the file and reloads it when it changes. It logs only the first of consecutive failures.
func (l *List) watch(log *slog.Logger) {
	for ticks := time.Tick(pollInterval); ; {
		select {
		case <-l.stop:
			return
		case <-ticks:
		}

		info, err := os.Stat(l.path)
		if err == nil && os.SameFile(info, l.lastRead) && info.Size() == l.lastRead.Size() && info.ModTime().Equal(l.lastRead.ModTime()) {
			continue
		}

		err = l.read()
		if failedBefore := l.failed.Swap(err != nil); err == nil {
			log.Info("block list reloaded", "file", l.path)
		} else if !failedBefore {
			log.Error("cannot reload the block list: the previous one stays in use", "file", l.path, "error", err)
		}
	}
}

// read loads the file. If that fails, the previous entries stay in use.
func (l *List) read() error {
	l.lastRead = nil
	f, err := os.Open(l.path)
	if err != nil {
		return err
	}
	defer f.Close()

	if l.lastRead, err = f.Stat(); err != nil {
		return err
	}
	if l.lastRead.Size() > maxBytes {
		return fmt.Errorf("it has more than %d bytes", maxBytes)
	}

	e, err := parse(io.LimitReader(f, maxBytes))
	if err == nil {
		l.entries.Store(e)
	}
	return err
}

// Blocks reports whether a host or one of its parent domains is on the list. host must be normalized by target.SplitHost.
func (l *List) Blocks(host string) bool {
	e := l.entries.Load()
	if e == nil {
		return false
	}

	if ip, ok := target.IP(host); ok {
		return slices.ContainsFunc(e.lengths, func(bits int) bool {
			p, err := ip.Prefix(bits)
			return err == nil && e.networks[p]
		})
	}

	for ; host != ""; _, host, _ = strings.Cut(host, ".") {
		if e.names[host] {
			return true
		}
	}
	return false
}

// entries is the parsed content of a block list.
type entries struct {
	names    map[string]bool
	networks map[netip.Prefix]bool
	lengths  []int // the distinct prefix lengths in networks
}

func parse(r io.Reader) (*entries, error) {
	e := &entries{names: make(map[string]bool), networks: make(map[netip.Prefix]bool)}
	lines := bufio.NewScanner(r)
	for n := 1; lines.Scan(); n++ {
		line, _, _ := strings.Cut(strings.TrimPrefix(lines.Text(), "\ufeff"), "#")
		fields := strings.Fields(line)
		if len(fields) > 1 {
			if _, ok := target.IP(fields[0]); ok { // a line of a hosts file
				fields = fields[1:]
			}
		}

		for _, field := range fields {
			if !e.add(field) {
				return nil, fmt.Errorf("line %d: use a host name, an IP address or a network such as 10.0.0.0/8", n)
			}
		}
	}

	return e, lines.Err()
}

// add adds an entry, and reports whether text was valid.
func (e *entries) add(text string) bool {
	if name, err := target.HostName(strings.TrimPrefix(text, "*.")); err == nil {
		if _, ok := target.IP(name); !ok {
			e.names[name] = true
			return true
		}
		text = name
	}

	p, err := netip.ParsePrefix(text)
	if ip, ok := target.IP(strings.Trim(text, "[]")); ok {
		p = netip.PrefixFrom(ip, ip.BitLen())
	} else if err != nil {
		return false
	}

	if p = p.Masked(); p.Addr().Is4In6() {
		p = netip.PrefixFrom(p.Addr().Unmap(), p.Bits()-96)
	}

	e.networks[p] = true
	if !slices.Contains(e.lengths, p.Bits()) {
		e.lengths = append(e.lengths, p.Bits())
	}
	return true
}
