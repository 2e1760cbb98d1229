"""A Celery application. Run as a script, it enqueues jobs and waits for their results."""
import os

import redis
from celery import Celery

URL = os.environ["STORE"]
app = Celery("celery_jobs", broker=URL, backend=URL)
# Its scripts use several keys, which a tag keeps in one group.
app.conf.broker_transport_options = app.conf.result_backend_transport_options = {"global_keyprefix": "{celery}"}
store = redis.Redis.from_url(URL)


@app.task(name="square")
def square(number: int) -> int:
    store.rpush("done:celery", number)
    return number * number


if __name__ == "__main__":
    results = [square.delay(number) for number in range(int(os.environ["JOBS"]))]
    for number, result in enumerate(results):
        assert result.get(timeout=120) == number * number
