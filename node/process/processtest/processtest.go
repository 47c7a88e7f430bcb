// Package processtest gives this repository's tests the processes behind a holdfasttest.Cluster, whose API has no server types.
package processtest

import "github.com/holdfastdb/holdfast/node/process"

// Source returns the process of a node by its index. A type that embeds a Source is a Cluster, without exporting anything.
type Source func(i int) *process.Process

func (s Source) process(i int) *process.Process { return s(i) }

// Cluster is a *holdfasttest.Cluster, or a type that embeds one.
type Cluster interface{ process(i int) *process.Process }

// Of returns the process of a node by its index, which starts at 0. It returns nil if the node is stopped.
func Of(c Cluster, i int) *process.Process { return c.process(i) }
