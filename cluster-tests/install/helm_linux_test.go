package install

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"

	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	policy "k8s.io/api/policy/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	strict "sigs.k8s.io/json"
	"sigs.k8s.io/yaml"
)

const chart = deploy + "helm/holdfast"

// manifests holds the Kubernetes objects that the chart renders.
type manifests struct {
	set                            apps.StatefulSet
	clientService, headlessService core.Service
	publicService                  core.Service
	workers                        apps.Deployment
	budget                         policy.PodDisruptionBudget
	certificate                    struct {
		Spec struct {
			SecretName string
			DNSNames   []string
		}
	}
}

// render lints the chart and decodes its objects. Like the Kubernetes API server, it rejects unknown and duplicate fields.
func render(t *testing.T, values ...string) *manifests {
	requireTools(t, "helm")
	flags := []string{chart, "--namespace=default", "--kube-version=1.30.0", "--set", strings.Join(append(values, "image.repository=holdfast"), ",")}
	run(t, append([]string{"helm", "lint", "--strict"}, flags...)...)

	m := &manifests{}
	for doc := range strings.SplitSeq(run(t, append([]string{"helm", "template", "holdfast"}, flags...)...), "\n---\n") {
		text, err := yaml.YAMLToJSONStrict([]byte(doc))
		check(t, err)
		var head meta.PartialObjectMetadata
		check(t, json.Unmarshal(text, &head))

		id := head.APIVersion + " " + head.Kind + " " + head.Name
		if id == "cert-manager.io/v1 Certificate holdfast" {
			check(t, json.Unmarshal(text, &m.certificate))
			continue
		}

		unknown, err := strict.UnmarshalStrict(text, map[string]any{
			"apps/v1 StatefulSet holdfast": &m.set, "policy/v1 PodDisruptionBudget holdfast": &m.budget,
			"v1 Service holdfast": &m.clientService, "v1 Service holdfast-nodes": &m.headlessService,
			"v1 Service holdfast-public": &m.publicService, "apps/v1 Deployment holdfast-file-worker": &m.workers,
		}[id])
		if err != nil || len(unknown) > 0 {
			t.Fatalf("%s: %v %v", id, err, unknown)
		}
	}

	return m
}

func TestChartObjectsAreConsistent(t *testing.T) {
	t.Parallel()
	m := render(t, "nodes=5", "tls.issuerRef.name=ca", "tls.secretName=issued", "storage.className=fast", "extraArgs={--shards=16}",
		"image.pullSecrets[0].name=pull", "nodeSelector.disk=ssd", "tolerations[0].key=db", "podAnnotations.a=b", "antiAffinity=false")
	set, pod := m.set.Spec, m.set.Spec.Template
	for _, selector := range []map[string]string{set.Selector.MatchLabels, m.clientService.Spec.Selector, m.headlessService.Spec.Selector, m.budget.Spec.Selector.MatchLabels} {
		if !maps.Equal(selector, pod.Labels) {
			t.Errorf("got selector %v, want %v", selector, pod.Labels)
		}
	}

	for rule, holds := range map[string]bool{
		"pods start together":                   set.PodManagementPolicy == apps.ParallelPodManagement,
		"pods have names before being ready":    set.ServiceName == m.headlessService.Name && m.headlessService.Spec.PublishNotReadyAddresses,
		"one pod is evicted at a time":          m.budget.Spec.MaxUnavailable.String() == "1",
		"the founder asks all pods":             strings.Count(strings.Join(pod.Spec.Containers[0].Args, " "), ".local:7402") == 5,
		"pods mount the issued certificate":     pod.Spec.Volumes[1].Secret.SecretName == m.certificate.Spec.SecretName,
		"the certificate is valid for all pods": slices.Contains(m.certificate.Spec.DNSNames, "*."+set.ServiceName+".default.svc.cluster.local"),
	} {
		if !holds {
			t.Errorf("chart violates the requirement: %s", rule)
		}
	}
}

func TestChartConfiguresFileStorageAndWorkers(t *testing.T) {
	t.Parallel()
	m := render(t, "public.enabled=true", "public.url=https://files.example.com", "public.serviceType=LoadBalancer", "fileWorker.replicas=2",
		"envFrom[0].secretRef.name=bucket", "env[0].name=AWS_REGION", "env[0].value=here", "serviceAccountName=bucket")
	pod, worker := m.set.Spec.Template, m.workers.Spec.Template
	node := pod.Spec.Containers[0]

	isPublic := func(p core.ContainerPort) bool {
		return p.Name == m.publicService.Spec.Ports[0].TargetPort.String() && slices.Contains(node.Args, fmt.Sprint("--public=:", p.ContainerPort))
	}
	for rule, holds := range map[string]bool{
		"the public Service reaches the listener": maps.Equal(m.publicService.Spec.Selector, pod.Labels) && slices.ContainsFunc(node.Ports, isPublic),
		"nodes get the bucket's variables":        node.EnvFrom[0].SecretRef.Name == "bucket" && node.Env[len(node.Env)-1].Name == "AWS_REGION",
		"no Service selects a worker":             worker.Labels["app.kubernetes.io/name"] != pod.Labels["app.kubernetes.io/name"],
		"a worker gets only the CA":               len(worker.Spec.Volumes[1].Secret.Items) == 1,
	} {
		if !holds {
			t.Errorf("chart violates the requirement: %s", rule)
		}
	}
}

func TestChartServesRedisClients(t *testing.T) {
	t.Parallel()
	node := render(t, "redis.enabled=true", "redis.tls=false").set.Spec.Template.Spec.Containers[0]

	hasPort := slices.Contains(node.Ports, core.ContainerPort{Name: "redis", ContainerPort: 6379})
	if !hasPort || !slices.Contains(node.Args, "--redis=:6379") || !slices.Contains(node.Args, "--plaintext=redis") {
		t.Errorf("got the ports %v and the arguments %v, want --redis without TLS on port 6379", node.Ports, node.Args)
	}
}

func TestChartRejectsInvalidValues(t *testing.T) {
	t.Parallel()
	requireTools(t, "helm")

	for name, value := range map[string]string{"nodes": "2", "replicaCount": "3", "image.repository": ""} {
		out, err := exec.Command("helm", "template", chart, "--kube-version=1.30.0", "--set=image.repository=x", "--set="+name+"="+value).CombinedOutput()
		if err == nil || !strings.Contains(string(out), name) {
			t.Errorf("%s=%s: got %v, want an error that mentions the setting:\n%s", name, value, err, out)
		}
	}
}

// addPods emulates the kubelet: it adds a container for each pod of set. secrets is a directory with one subdirectory per Secret.
func addPods(n *network, set *apps.StatefulSet, secrets string) {
	t, pod := n.t, set.Spec.Template.Spec
	spec, security := pod.Containers[0], pod.SecurityContext
	volumes := map[string]string{}
	for _, v := range pod.Volumes {
		volumes[v.Name] = secrets + "/" + v.Secret.SecretName
		shell(t, volumes[v.Name], fmt.Sprintf("chgrp %d *; chmod %o *; chmod 755 .", *security.FSGroup, *v.Secret.DefaultMode))
	}

	for i := range *set.Spec.Replicas {
		name := fmt.Sprint(set.Name, "-", i)
		data := t.TempDir()
		shell(t, data, fmt.Sprintf("mkdir lost+found; chgrp %d .; chmod 2775 .", *security.FSGroup))
		volumes[set.Spec.VolumeClaimTemplates[0].Name] = data

		c := &container{
			host: fmt.Sprintf("%s.%s.%s.svc.cluster.local", name, set.Spec.ServiceName, set.Namespace),
			user: fmt.Sprintf("%d:%d", *security.RunAsUser, *security.RunAsGroup), mounts: map[string]string{},
		}

		for _, m := range spec.VolumeMounts {
			c.mounts[m.MountPath] = volumes[m.Name]
		}

		var variables []string
		for _, e := range spec.Env {
			value := strings.NewReplacer(variables...).Replace(e.Value)
			if e.ValueFrom != nil {
				value = map[string]string{"metadata.name": name, "status.podIP": "$(POD_IP)"}[e.ValueFrom.FieldRef.FieldPath]
			}
			variables, c.env = append(variables, "$("+e.Name+")", value), append(c.env, e.Name+"="+value)
		}

		for _, arg := range spec.Args {
			c.args = append(c.args, strings.NewReplacer(variables...).Replace(arg))
		}
		n.add(c)
	}
}

// probe waits until the Kubernetes HTTP probe p returns the status code want.
func (c *container) probe(p *core.Probe, want string) {
	c.network.t.Helper()
	url := fmt.Sprintf("%s://%s:%s%s", p.HTTPGet.Scheme, c.ip, &p.HTTPGet.Port, p.HTTPGet.Path)
	args := c.network.enter("curl", "-sk", "--noproxy", "*", "-m", "10", "-o", "/dev/null", "-w", "%{http_code}", url)
	eventually(c.network.t, func() error {
		if got, _ := exec.Command(args[0], args[1:]...).Output(); string(got) != want {
			return fmt.Errorf("%s: got status %s, want %s", url, got, want)
		}
		return nil
	})
}

func TestPodsRejoinAfterAddressChangeAndVolumeLoss(t *testing.T) {
	t.Parallel()
	requireTools(t, "curl")
	m := render(t, "extraArgs={--shards=2,--heartbeat=500ms}", "holdUpgrade=true", "public.enabled=true", "public.url=https://example.com")
	n := newNetwork(t)
	addPods(n, &m.set, runDocsSetup(t, "Kubernetes"))
	pods, spec := n.containers, m.set.Spec.Template.Spec.Containers[0]
	for _, c := range pods {
		c.start() // deliberately before the pod's host name resolves
	}
	n.updateHosts()

	want := pods[0].awaitClusterID()
	hasPolicy := func() bool { return strings.Contains(string(pods[0].exec("holdfast", "policy", "list")), "kept") }
	eventually(t, func() error {
		if hasPolicy() { // an earlier attempt may have timed out but succeeded
			return nil
		}
		return pods[0].command("holdfast", "policy", "create", "--name=kept", "--rate=5", "--window=60").Run()
	})

	var built, logged struct{ Version string }
	line, _, _ := strings.Cut(read(t, pods[0].log), "\n")
	check(t, json.Unmarshal([]byte(line), &logged))
	check(t, json.Unmarshal(pods[0].exec("holdfast", "version", "-o", "json"), &built))
	if logged != built {
		t.Errorf("the log begins with %s, want version %s", line, built.Version)
	}

	// Kill all pods, give them new addresses, and wipe the first pod's volume. That pod must wait to rejoin the cluster, and must
	// not bootstrap a new one.
	for _, c := range pods {
		_ = c.stop(syscall.SIGKILL)
	}
	for _, c := range pods {
		c.assignNewIP()
	}
	n.updateHosts()
	shell(t, pods[0].mounts["/data"], "rm -r node")
	pods[0].start()
	eventually(t, func() error {
		if !strings.Contains(read(t, pods[0].log), "waiting to join") {
			return fmt.Errorf("%s does not wait for the other pods", pods[0].host)
		}
		return nil
	})
	pods[0].probe(spec.LivenessProbe, "200")
	pods[0].probe(spec.ReadinessProbe, "503")

	pods[1].start()
	pods[2].start()
	for _, c := range pods {
		c.probe(spec.ReadinessProbe, "200")
		if got := c.awaitClusterID(); got != want {
			t.Fatalf("%s is in cluster %s, want %s", c.host, got, want)
		}
	}
	eventually(t, func() error {
		if !hasPolicy() {
			return errors.New("the policy is lost")
		}
		return nil
	})
	check(t, pods[0].stop(syscall.SIGTERM))
}
