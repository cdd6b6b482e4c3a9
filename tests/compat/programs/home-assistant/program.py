"""Starts Home Assistant with only the recorder, and records a sensor in the room that the argument names."""

import asyncio
import os
import sys
from datetime import UTC, datetime, timedelta

from homeassistant import bootstrap, config_entries, core, loader, setup
from homeassistant.components import recorder
from homeassistant.components.recorder import history, models, statistics, tasks
from homeassistant.helpers.recorder import async_initialize_recorder

ROOM = sys.argv[1]
START = datetime(2020, 1, 1, tzinfo=UTC)


async def use(hass):
    instance = recorder.get_instance(hass)

    async def read(function, *arguments):
        await hass.async_block_till_done()
        # A purge queues itself again until it is complete.
        while True:
            done = hass.loop.create_future()
            instance.queue_task(tasks.SynchronizeTask(done))
            await asyncio.wait_for(done, 120)
            if not instance.backlog:
                break
        return await instance.async_add_executor_job(function, hass, *arguments)

    async def show_history():
        states = await read(history.get_significant_states, START, None, ["sensor.kitchen", "sensor.garden", "sensor.door"])
        print({entity: [state.state for state in changes] for entity, changes in states.items()})

    for degrees in range(20):
        hass.states.async_set(f"sensor.{ROOM}", degrees / 2, {"unit_of_measurement": "°C"})
        hass.states.async_set("sensor.door", degrees % 2)
    await show_history()

    metadata = {"source": "test", "statistic_id": f"test:{ROOM}", "name": None, "unit_of_measurement": "°C"}
    hours = [{"start": START + timedelta(hours=hour), "mean": hour / 3} for hour in range(48)]
    metadata |= {"mean_type": models.StatisticMeanType.ARITHMETIC, "has_sum": False, "unit_class": "temperature"}
    statistics.async_add_external_statistics(hass, metadata, hours)
    print(await read(statistics.statistics_during_period, START, None, {f"test:{ROOM}"}, "day", None, {"mean"}))

    await hass.services.async_call("recorder", "purge_entities", {"entity_id": "sensor.door"}, blocking=True)
    await hass.services.async_call("recorder", "purge", {"keep_days": 1, "repack": True}, blocking=True)
    await show_history()


async def main():
    hass = core.HomeAssistant(os.getcwd())
    hass.config.skip_pip = True
    loader.async_setup(hass)
    hass.config_entries = config_entries.ConfigEntries(hass, {})
    await bootstrap.async_load_base_functionality(hass)
    async_initialize_recorder(hass)
    try:
        assert await setup.async_setup_component(hass, "recorder", {"recorder": {"db_max_retries": 1, "db_retry_wait": 0}})
        await hass.async_start()
        await recorder.get_instance(hass).async_recorder_ready.wait()
        await use(hass)
    finally:
        await hass.async_stop(force=True)


asyncio.run(main())
