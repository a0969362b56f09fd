// The handlers of a Spring Boot worker that OpenAPI Generator made from the contract. generated_app.go has the same.
package org.openapitools;

import java.util.List;
import java.util.Map;

import org.openapitools.api.DefaultApiDelegate;
import org.openapitools.model.CallTurn;
import org.openapitools.model.Health;
import org.openapitools.model.JobRequest;
import org.openapitools.model.JobResponse;
import org.openapitools.model.MessageTurn;
import org.openapitools.model.NewJob;
import org.openapitools.model.ResultTurn;
import org.openapitools.model.Send;
import org.openapitools.model.TimerTurn;
import org.openapitools.model.TurnResult;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.http.ResponseEntity;
import org.springframework.stereotype.Service;

@Service
final class GeneratedApp implements DefaultApiDelegate {
    /** Spring opens its port only after it has created all beans, so the delay postpones the first health response. */
    GeneratedApp(@Value("${start-delay-seconds:0}") long startDelaySeconds) throws InterruptedException {
        Thread.sleep(startDelaySeconds * 1000);
    }

    @Override
    public ResponseEntity<Health> health() {
        var health = new Health(Health.NullsEnum.IGNORE).operations(List.of("swap", "arm", "introduce", "start"));

        return ResponseEntity.ok(health.jobs(Map.of("echo", 1)).batch(100));
    }

    @Override
    public ResponseEntity<JobResponse> job(String operation, JobRequest job) {
        return ResponseEntity.ok(new JobResponse().result(job.getBody()));
    }

    @Override
    public ResponseEntity<TurnResult> result(ResultTurn turn) {
        return ResponseEntity.ok(new TurnResult().state(List.of(turn.getName(), turn.getResult())));
    }

    @Override
    public ResponseEntity<TurnResult> call(String operation, CallTurn turn) {
        var body = turn.getBody();

        return ResponseEntity.ok(switch (operation) {
            case "swap" -> new TurnResult().state(body).reply(turn.getState());
            case "arm" -> new TurnResult().timer(900.0).timers(Map.of("named", 0.0));
            case "introduce" -> new TurnResult().addSendItem(new Send((String) body, "swap").body(turn.getKey()));
            case "start" -> new TurnResult().putJobsItem("first", new NewJob("echo").body(body));
            default -> throw new IllegalArgumentException("unknown operation " + operation);
        });
    }

    /** The named timer makes the unnamed one fire. */
    @Override
    public ResponseEntity<TurnResult> timer(TimerTurn turn) {
        if (turn.getName() != null) {
            return ResponseEntity.ok(new TurnResult().state(turn.getName()).timer(0.0));
        }

        return ResponseEntity.ok(new TurnResult().state(List.of(turn.getState(), "unnamed")));
    }

    @Override
    public ResponseEntity<TurnResult> message(MessageTurn turn) {
        return ResponseEntity.ok(store(turn));
    }

    @Override
    public ResponseEntity<List<TurnResult>> messages(List<MessageTurn> turns) {
        return ResponseEntity.ok(turns.stream().map(turn -> store(turn).key(turn.getKey())).toList());
    }

    private static TurnResult store(MessageTurn turn) {
        return new TurnResult().state(turn.getBody());
    }
}
