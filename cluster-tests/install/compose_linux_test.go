package install

import (
	"encoding/json"
	"syscall"
	"testing"
)

func TestComposeServicesFormCluster(t *testing.T) {
	t.Parallel()
	requireTools(t, "docker-compose")
	var project struct {
		Services map[string]struct {
			User        string
			Command     []string
			Environment map[string]string
			Volumes     []struct{ Source, Target string }
			Healthcheck struct{ Test []string }
		}
	}

	out := run(t, "docker-compose", "-f", deploy+"compose.yaml", "--project-directory", runDocsSetup(t, "Compose"), "config", "--format", "json")
	check(t, json.Unmarshal([]byte(out), &project))

	n := newNetwork(t)
	for name, s := range project.Services {
		c := &container{host: name, user: s.User, args: s.Command, mounts: map[string]string{}}
		for key, value := range s.Environment {
			c.env = append(c.env, key+"="+value)
		}

		for _, v := range s.Volumes {
			c.mounts[v.Target] = v.Source
		}
		n.add(c)
	}

	n.updateHosts()
	for _, c := range n.containers {
		c.start()
	}

	want := n.containers[0].awaitClusterID()
	for _, c := range n.containers {
		if got := c.awaitClusterID(); got != want {
			t.Errorf("%s is in cluster %s, want %s", c.host, got, want)
		}
		c.exec(project.Services[c.host].Healthcheck.Test[1:]...)
	}
	check(t, n.containers[0].stop(syscall.SIGTERM))
}
