package process

import "github.com/holdfastdb/holdfast/rpc"

func (p *Process) Server() *rpc.Server { return p.server }
