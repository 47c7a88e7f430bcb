package chaos

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

const (
	// memoryCgroups is the mount point of the cgroup v1 memory controller.
	memoryCgroups = "/sys/fs/cgroup/memory"
	// memoryHeadroomBytes is how much more memory a node may allocate. The cgroup does not count memory that was allocated earlier.
	memoryHeadroomBytes = 8 << 20
	// oomKillTimeout is how long to wait for the kernel to kill the node.
	oomKillTimeout = 10 * time.Second
)

// cgroup is the path of a memory cgroup's directory.
type cgroup string

// newCgroup creates a child of this process's cgroup, with a memory limit in bytes.
func newCgroup(limit int) (cgroup, error) {
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", err
	}

	for line := range strings.Lines(string(own)) {
		_, path, ok := strings.Cut(strings.TrimSpace(line), ":memory:")
		if !ok {
			continue
		}

		dir, err := os.MkdirTemp(filepath.Join(memoryCgroups, path), "holdfast-chaos-*")
		if err != nil {
			return "", err
		}

		g := cgroup(dir)
		if err := g.set("memory.limit_in_bytes", limit); err != nil {
			return "", errors.Join(err, g.close())
		}
		return g, nil
	}

	return "", errors.New("the kernel does not limit memory with cgroup v1")
}

func (g cgroup) set(file string, value int) error {
	return os.WriteFile(filepath.Join(string(g), file), []byte(strconv.Itoa(value)), 0)
}

// addProcess moves a process into the cgroup.
func (g cgroup) addProcess(pid int) error { return g.set("cgroup.procs", pid) }

// oomKills returns the number of processes in the cgroup that the OOM killer has killed.
func (g cgroup) oomKills() (n int, err error) {
	text, err := os.ReadFile(filepath.Join(string(g), "memory.oom_control"))
	if err != nil {
		return 0, err
	}

	_, last, _ := bytes.Cut(text, []byte("oom_kill "))
	_, err = fmt.Sscan(string(last), &n)
	return n, err
}

// close moves the cgroup's processes to the parent cgroup, and removes the cgroup.
func (g cgroup) close() error {
	pids, err := os.ReadFile(filepath.Join(string(g), "cgroup.procs"))
	if err != nil {
		return err
	}

	for pid := range strings.FieldsSeq(string(pids)) {
		if n, err := strconv.Atoi(pid); err == nil {
			_ = cgroup(filepath.Dir(string(g))).addProcess(n) // the process may have exited
		}
	}
	return os.Remove(string(g))
}

// checkMemoryLimitSupport returns an error if this machine cannot limit the memory of a node.
func checkMemoryLimitSupport() error {
	g, err := newCgroup(memoryHeadroomBytes)
	if err != nil {
		return fmt.Errorf("limiting memory needs root and cgroup v1: %w", err)
	}
	return g.close()
}

// starveMemory limits a node to barely more memory than it already uses and waits for the OOM killer, which may stop the node at any
// point.
func (r *run) starveMemory(n *Node) (func() error, error) {
	g, err := newCgroup(memoryHeadroomBytes)
	if err != nil {
		return nil, err
	}

	r.describe(fmt.Sprintf("%s gets %d MiB more memory than it has", n.Name, memoryHeadroomBytes>>20), n)
	exited := n.expectExit()
	if err := g.addProcess(n.pid()); err != nil {
		return nil, errors.Join(err, g.close())
	}

	select {
	case <-exited:
		r.faults[len(r.faults)-1].From = r.w.now() // the pause in writes begins here
	case <-time.After(oomKillTimeout):
		if err := errors.Join(g.close(), n.revive()); err != nil {
			return nil, err
		}
		return nil, fmt.Errorf("%w: %s did not need more memory", errNotInjected, n.Name)
	}

	killed, err := g.oomKills()
	if err == nil && killed == 0 {
		err = fmt.Errorf("%s ended, but the kernel did not kill it", n.Name)
	}

	if err := errors.Join(err, g.close()); err != nil {
		return nil, err
	}
	return n.Start, nil
}
