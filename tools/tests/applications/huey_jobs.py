"""A Huey application. Run as a script, it enqueues jobs and waits for their results."""
import os

import redis
from huey import RedisHuey

URL = os.environ["STORE"]
huey = RedisHuey("jobs", url=URL)
store = redis.Redis.from_url(URL)


@huey.task()
def square(number: int) -> int:
    store.rpush("done:huey", number)
    return number * number


if __name__ == "__main__":
    # Under the name by which the consumer knows it.
    from huey_jobs import square

    # The schedule is kept by a script.
    results = [square.schedule((0,), delay=1)] + [square(number) for number in range(1, int(os.environ["JOBS"]))]
    for number, result in enumerate(results):
        assert result.get(blocking=True, timeout=120) == number * number
