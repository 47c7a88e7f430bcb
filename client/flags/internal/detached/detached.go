// Package detached lets package flagstest create a flag set without a cluster, so that package flags need not export a way to do that.
package detached

import (
	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
)

// Project is the project of the only flag set of a service that was created from a Feed.
const Project = "flagstest"

// Feed takes the place of the connection in a call to flags.New.
type Feed struct {
	grpc.ClientConnInterface // nil, and never called

	// Apply applies an update to the flag set, as the watch would. flags.New sets it.
	Apply func(*pb.Update) error
}
