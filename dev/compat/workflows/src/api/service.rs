//! The new methods of services, and each form of a saga function.

use postrider::{Error, Sagas, Service, prelude::*, service::ServiceReport};

use super::{
    Handled,
    derives::{Full, Plain, Remove, Rename},
    yields,
};

fn sagas(service: ServiceBuilder) -> ServiceBuilder<u32> {
    service
        .state(7_u32)
        .saga_fn(async |_: Saga, _: Plain| Handled::Ok(()))
        .saga_fn(async |_: Plain, _: Saga| anyhow::Ok(()))
        .saga_fn(async |_: Saga, _: State<u32>, _: Postrider, _: Full| Handled::Ok(vec![7_u32]))
        .saga_event::<Full>(Duration::ZERO)
        .start_saga_on::<Full>()
}

fn without_the_client(sagas: Sagas) -> Sagas {
    sagas.function(async |_: Saga, _: Full| Ok(vec![7_u32])).expect_event::<Full>()
}

fn kept_commands(service: ServiceBuilder) -> ServiceBuilder {
    service
        .kept_command(async |_: Remove| anyhow::Ok(()))
        .kept_command(async |_: Postrider, _: Rename, _: Context| Handled::Ok(7_u32))
}

fn stop(service: Service, report: &ServiceReport) -> &[String] {
    yields::<Result<ServiceReport, Error>>(service.stop_delay(Duration::ZERO).run_until_signal());
    &report.unconfirmed
}
