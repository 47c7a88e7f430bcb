package process

import (
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/node"
)

// encryptionMetrics reports the encryption status of a node's data directory, or nothing if the directory is unencrypted.
type encryptionMetrics struct {
	node        *node.Node
	key, failed *prometheus.Desc
}

func newEncryptionMetrics(n *node.Node) encryptionMetrics {
	return encryptionMetrics{
		node:   n,
		key:    prometheus.NewDesc("holdfast_encryption_key", "1 for the only key of the ring that the data directory needs.", []string{"key"}, nil),
		failed: prometheus.NewDesc("holdfast_encryption_reload_failed", "1 if the last reload of the key ring failed.", nil, nil),
	}
}

// Describe implements prometheus.Collector.
func (m encryptionMetrics) Describe(out chan<- *prometheus.Desc) {
	out <- m.key
	out <- m.failed
}

// Collect implements prometheus.Collector.
func (m encryptionMetrics) Collect(out chan<- prometheus.Metric) {
	id, ok := m.node.DataDir().EncryptionKey()
	if !ok {
		return
	}

	failed := 0.0
	if m.node.DataDir().KeyReloadFailed() {
		failed = 1
	}

	out <- prometheus.MustNewConstMetric(m.key, prometheus.GaugeValue, 1, strconv.FormatUint(uint64(id), 10))
	out <- prometheus.MustNewConstMetric(m.failed, prometheus.GaugeValue, failed)
}
