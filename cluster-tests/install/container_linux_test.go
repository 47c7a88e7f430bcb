package install

import (
	"bufio"
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

func eventually(t *testing.T, try func() error) {
	t.Helper()
	for end := time.Now().Add(3 * time.Minute); ; time.Sleep(300 * time.Millisecond) {
		if err := try(); err == nil || time.Now().After(end) {
			check(t, err)
			return
		}
	}
}

// namespace is the PID of a process that keeps a network namespace and a mount namespace alive.
type namespace string

// newNamespace returns namespaces that are destroyed when the test ends, so nothing is left on the machine.
func newNamespace(t *testing.T) namespace {
	cmd := exec.Command("unshare", "--net", "--mount", "sh", "-ec", "ip link set lo up; echo; exec cat")
	in, err := cmd.StdinPipe()
	check(t, err)

	out, err := cmd.StdoutPipe()
	check(t, err)
	check(t, cmd.Start())
	t.Cleanup(func() { _, _ = in.Close(), cmd.Wait() })

	_, err = bufio.NewReader(out).ReadByte()
	check(t, err)
	return namespace(strconv.Itoa(cmd.Process.Pid))
}

// enter returns a command line that runs args inside the namespaces.
func (ns namespace) enter(args ...string) []string {
	return append([]string{"nsenter", "--net", "--mount", "--target", string(ns)}, args...)
}

// network is a bridge between containers. A hosts file stands in for DNS.
type network struct {
	namespace
	t          *testing.T
	hosts      string // path of the hosts file
	containers []*container
	addresses  int // number of IP addresses assigned so far
}

func newNetwork(t *testing.T) *network {
	requireTools(t, "unshare", "nsenter", "ip", "chroot")
	const probe = "ip link add type bridge; ip link add type veth; mount --bind /etc /etc; chroot --userspec=65532:65532 / true"
	if exec.Command("unshare", "--net", "--mount", "sh", "-ec", probe).Run() != nil {
		skipOrFail(t, "cannot create namespaces with a bridge: run as root")
	}

	n := &network{namespace: newNamespace(t), t: t, hosts: t.TempDir() + "/hosts"}
	n.shell("/", `ip link add name hub address 02:00:00:00:00:01 up type bridge
		ip address add 10.9.0.254/24 dev hub
		install -m 644 /dev/null "$1"`, n.hosts)
	return n
}

func (n *network) shell(dir, script string, args ...string) {
	n.t.Helper()
	run(n.t, append(n.enter("env", "-C", dir, "timeout", "300", "sh", "-exc", script, "sh"), args...)...)
}

// updateHosts rewrites the hosts file, so that the containers' names resolve to their current addresses.
func (n *network) updateHosts() {
	var text []byte
	for _, c := range n.containers {
		text = fmt.Appendln(text, c.ip, c.host)
	}
	check(n.t, os.WriteFile(n.hosts, text, 0o644))
}

// container emulates a container. It is a process with its own IP address and a read-only root directory, which holds the files that
// the Dockerfile copies.
type container struct {
	host, user string
	args, env  []string          // $(POD_IP) in args is replaced
	mounts     map[string]string // path in the container -> path on the host

	network       *network
	ns            namespace
	root, ip, log string
	process       *exec.Cmd
}

// add applies the Dockerfile's instructions to c, mounts its root directory, and connects it to the network.
func (n *network) add(c *container) {
	t := n.t
	c.network, c.ns, c.root, c.log = n, newNamespace(t), t.TempDir(), t.TempDir()+"/log"
	c.mounts["/etc/hosts"], c.mounts["/proc"] = n.hosts, "/proc"

	for line := range strings.Lines(strings.ReplaceAll(read(t, deploy+"Dockerfile"), "${TARGETARCH}", runtime.GOARCH)) {
		switch instruction, rest, _ := strings.Cut(strings.TrimSpace(line), " "); instruction {
		case "COPY":
			from, to, _ := strings.Cut(rest, " ")
			c.mounts[to] = releasePath(t, from)
		case "USER":
			c.user = cmp.Or(c.user, rest)
		case "ENV":
			c.env = append([]string{rest}, c.env...)
		case "ENTRYPOINT":
			var entrypoint []string
			check(t, json.Unmarshal([]byte(rest), &entrypoint))
			c.args = append(entrypoint, c.args...)
		}
	}

	script := fmt.Sprintf("umask 022; mount -t tmpfs -o mode=755 none %q\n", c.root)
	for to, from := range c.mounts {
		script += fmt.Sprintf("if [ -d %[1]q ]; then mkdir -p %[2]q; else install -D /dev/null %[2]q; fi; mount --rbind %[1]q %[2]q\n", from, c.root+to)
	}

	run(t, c.ns.enter("sh", "-ec", script+fmt.Sprintf("mount -o remount,ro %q", c.root))...)
	n.shell("/", `ip link add name "v$1" up master hub type veth peer name eth0 netns "$1"`, string(c.ns))
	c.assignNewIP()
	n.containers = append(n.containers, c)
	t.Cleanup(func() {
		if c.process != nil {
			_ = c.stop(syscall.SIGKILL)
		}
		if t.Failed() {
			t.Logf("log of %s:\n%s", c.host, read(t, c.log))
		}
	})
}

// assignNewIP gives c a new IP address.
func (c *container) assignNewIP() {
	c.network.addresses++
	c.ip = fmt.Sprint("10.9.0.", c.network.addresses)
	run(c.network.t, c.ns.enter("sh", "-ec", "ip link set eth0 up; ip address flush dev eth0; ip address add dev eth0 "+c.ip+"/24")...)
}

func (c *container) command(args ...string) *exec.Cmd {
	args = append(c.ns.enter("chroot", "--userspec="+c.user, c.root), args...)
	for i := range args {
		args[i] = strings.ReplaceAll(args[i], "$(POD_IP)", c.ip)
	}

	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env = slices.Concat(c.env, []string{"PATH=/usr/local/bin:" + os.Getenv("PATH")})
	return cmd
}

func (c *container) start() {
	log, err := os.Create(c.log)
	check(c.network.t, err)
	defer log.Close()

	cmd := c.command(c.args...)
	cmd.Stderr = log
	check(c.network.t, cmd.Start())
	c.process = cmd
}

func (c *container) stop(signal os.Signal) error {
	cmd := c.process
	c.process = nil
	_ = cmd.Process.Signal(signal) // if the process has already exited, Wait reports that
	return cmd.Wait()
}

// exec runs a command in c, retries until it succeeds, and returns its output.
func (c *container) exec(args ...string) (out []byte) {
	c.network.t.Helper()
	eventually(c.network.t, func() (err error) {
		if out, err = c.command(args...).CombinedOutput(); err != nil {
			return fmt.Errorf("%q in %s: %w\n%s", args, c.host, err, out)
		}
		return nil
	})
	return out
}

// awaitClusterID waits until c sees all containers as members of its cluster, and returns the cluster ID.
func (c *container) awaitClusterID() string {
	t := c.network.t
	t.Helper()

	var status struct {
		ID    string `json:"cluster_id"`
		Nodes []any
	}

	eventually(t, func() error {
		out := c.exec("holdfast", "cluster", "status", "-o", "json")
		if json.Unmarshal(out, &status) != nil || status.ID == "" || len(status.Nodes) != len(c.network.containers) {
			return fmt.Errorf("got status %s, want all nodes", out)
		}
		return nil
	})
	return status.ID
}

// runDocsSetup runs the first code block under the given heading of docs/operations/install.md. It runs the block in a new
// directory and returns that directory.
func runDocsSetup(t *testing.T, heading string) string {
	requireTools(t, "openssl")
	_, section, _ := strings.Cut(read(t, "../../docs/operations/install.md"), "\n## "+heading+"\n")
	dir := t.TempDir()
	shell(t, dir, `PATH="$1:$PATH"`+strings.Split(section, "```")[1], filepath.Dir(binaryPath(t)))
	return dir
}
