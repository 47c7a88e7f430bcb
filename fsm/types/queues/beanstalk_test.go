package queues

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func TestBeanstalkEncodingsDoNotChange(t *testing.T) {
	messagetest.Golden(t, "beanstalk_put", &state.BeanstalkPut{Tube: "q", Priority: 1, Delay: 2, Ttr: 3, Body: []byte("b")})
	messagetest.Golden(t, "beanstalk_change", &state.BeanstalkChange{Tube: "q", Id: 1, Fence: 2, Priority: 3, Delay: 4, Secret: []byte("s"), Worker: "w"})
	messagetest.Golden(t, "beanstalk_result", &state.BeanstalkResult{Id: 1, Fence: 2, Expires: 3})
	messagetest.Golden(t, "beanstalk_kick", &state.BeanstalkKick{Tube: "q", Bound: 1, State: state.BeanstalkJob_BURIED})
	messagetest.Golden(t, "beanstalk_kicked", &state.BeanstalkKicked{Kicked: 1, State: state.BeanstalkJob_DELAYED, Left: 3})
	messagetest.Golden(t, "beanstalk_pause", &state.BeanstalkPause{Tube: "q", Delay: 1})
}
